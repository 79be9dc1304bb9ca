"""A login verifies its session, with each driver, and takes hosted providers' URLs."""

from __future__ import annotations

import asyncio
from contextlib import closing
from urllib.parse import quote

import psycopg
import pytest

from ciphermq import PostgresInbox
from ciphermq.client.inbox.postgres_tables import TABLES
from ciphermq.database import startup_options
from ciphermq.database.address import DatabaseAddress
from ciphermq.database.connection import OwnConnection
from ciphermq.database.login import DatabaseLogin
from ciphermq.errors import CipherMQError, InboxError
from support.sql.databases import Database, url_of
from support.sql.postgres import PASSWORD, USER, pgbouncer, shared_postgres

STOCK = "?options=-csearch_path%3Dstock"
ROLE = "pg_read_all_data"


@pytest.fixture(scope="module")
def site():
    """A database, and a pooler before it that drops `options`, or also changes the user."""
    database = Database.create(shared_postgres())
    name = database.name
    database.execute(f"CREATE ROLE {name} LOGIN PASSWORD 'pw'")
    forced = f"forced = host=127.0.0.1 port={database.server.port} dbname={name} user={name}"
    lines = "ignore_startup_parameters = options", "[databases]", f"{forced} password=pw"
    with pgbouncer(database.server, "transaction", *lines) as port:
        database.pooled = url_of(name, port)
        database.forced = url_of("forced", port)
        yield database


@pytest.fixture
def database(site):
    site.execute(
        f"DROP SCHEMA IF EXISTS public, stock, {USER} CASCADE;"
        " CREATE SCHEMA public; CREATE SCHEMA stock"
    )
    return site


@pytest.fixture(params=["asyncpg", "psycopg"])
def log_in(request):
    async def with_asyncpg(login):
        connection, session = await login.asyncpg(TABLES, prepares=True)
        await connection.close()
        return session

    def log_in(url, **adopted):
        login = DatabaseLogin(url)
        login.adopted = adopted
        if request.param == "asyncpg":
            return asyncio.run(with_asyncpg(login))
        connection, session = login.psycopg(TABLES)
        connection.close()
        return session

    return log_in


def create(database, *tables):
    for each in tables:
        database.execute(f"CREATE TABLE {each.replace('.', '.ciphermq_')}_schema ()")


def refusal(log_in, url, **adopted):
    with pytest.raises(InboxError) as raised:
        log_in(url, **adopted)
    assert not raised.value.temporary
    return str(raised.value)


@pytest.mark.parametrize(
    "tables",
    ["stock.inbox", "stock.outbox", "stock.inbox public.inbox", "stock.outbox public.outbox"],
)
def test_a_dropped_search_path_is_refused(database, log_in, tables):
    create(database, *tables.split())
    assert 'SET search_path = "stock"' in refusal(log_in, database.pooled + STOCK)
    assert not log_in(database.url + STOCK).dropped_schema


@pytest.mark.parametrize("table", ["", "public.inbox", "public.outbox"])
def test_the_only_tables_are_used_with_a_warning(database, log_in, table, caplog):
    create(database, *table.split())
    assert log_in(database.pooled + STOCK).dropped_schema == "stock"
    assert caplog.text.count("lacks the requested search_path") == 1


def test_a_path_that_leads_to_the_same_schemas_gets_no_warning(database, log_in, caplog):
    log_in(database.pooled + "?options=-csearch_path%3DPublic")
    log_in(database.pooled + STOCK, search_path="stock")
    assert "search_path" not in caplog.text


def test_a_dropped_path_from_the_environment_is_refused(database, log_in, monkeypatch):
    create(database, "stock.inbox")
    monkeypatch.setenv("PGOPTIONS", "--search-path=stock")
    assert "stock" in refusal(log_in, database.pooled, search_path='"$user", public')


def test_a_login_that_only_checks_creates_no_tables(database):
    create(database, "public.outbox")
    with closing(OwnConnection(DatabaseLogin(database.pooled + STOCK), TABLES)) as own:
        assert own.first_schema() == "public"
    assert not database.rows("SELECT FROM pg_tables WHERE tablename ~ '^ciphermq_inbox'")


@pytest.mark.parametrize("is_new", [False, True])
def test_removing_the_pooler_makes_no_second_inbox(database, is_new):
    def create_tables(url):
        with closing(PostgresInbox(url)) as inbox:
            inbox.create_tables()

    if not is_new:
        create_tables(database.url)
    create_tables(database.pooled + STOCK)
    assert "add public" in refusal(create_tables, database.url + STOCK)
    create_tables(database.url + STOCK + ",public")
    assert not database.rows("SELECT FROM pg_tables WHERE schemaname = 'stock'")


def test_a_dropped_role_is_refused(database, log_in):
    options = f"?options=-crole%3D{ROLE}"
    assert ROLE in refusal(log_in, database.pooled + options)
    assert ROLE in refusal(log_in, database.pooled + options, role="none")
    assert not log_in(database.url + options).local
    assert log_in(f"{database.pooled}{options}&assume_role={ROLE}").local == {"role": ROLE}


def test_another_user_is_named_and_gets_no_tables_of_its_own(database, log_in, caplog):
    log_in(database.forced)
    assert "another user" in caplog.text
    database.execute(f"CREATE SCHEMA {USER}")
    create(database, f"{USER}.inbox", "stock.inbox")
    assert "search_path" in refusal(log_in, database.forced)
    alter = f"ALTER ROLE {USER} IN DATABASE {database.name}"
    database.execute(f"{alter} SET search_path = stock")
    try:
        assert "stock" in refusal(log_in, database.forced)
    finally:
        database.execute(f"{alter} RESET ALL")


def test_other_dropped_settings_are_named_without_their_values(database, log_in, caplog):
    options = "?options=" + quote("endpoint=ep-1 -capp.key=hunter2 -crow_security=off -cgeqo=on")
    log_in(database.pooled + options)
    logged = str([vars(each) for each in caplog.records])
    assert "app.key, row_security" in logged
    assert "hunter2" not in logged


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        "-c search_path=x  -cSearch_Path=STOCK,\\ public",
        '--search-path="a,\\ ""B""",$user',
        '-csearch_path="$user",Ä,' + "é" * 40,
    ],
)
def test_options_are_read_as_the_server_reads_them(site, options):
    path = startup_options.requested(options, {})["search_path"]
    names = startup_options.schemas_of(path, USER)
    with psycopg.connect(site.url, options=options) as db, db.transaction(force_rollback=True):
        for name in names:
            db.execute(f"CREATE SCHEMA IF NOT EXISTS {psycopg.sql.Identifier(name).as_string()}")
        assert db.execute("SELECT current_schemas(false)").fetchone() == (names,)


@pytest.mark.parametrize(
    "settings",
    [
        "pgbouncer=true&connection_limit=1&pool_timeout=0&connect_timeout=15",
        "supa=base-pooler.x&workaround=supabase-pooler.vercel",
        "channel_binding=prefer&uselibpqcompat=true",
    ],
)
def test_a_providers_hints_for_other_drivers_are_ignored(site, log_in, settings):
    assert not log_in(f"{site.url}?{settings}".replace("postgresql:", "postgres:")).has_pooler


@pytest.mark.parametrize(
    ("form", "remedy"),
    [
        ("{}?sslmode=require&channel_binding=require", "channel_binding=prefer.*verify-full"),
        ("{}?schema=stock", "options=-csearch_path"),
        ("{}?currentSchema=stock", "options=-csearch_path"),
        ("{}?sslaccept=strict", "sslmode=verify-full"),
        ("{}?sslmode=no-verify", "sslmode=require"),
        ("{}?ssl=true", "SSL"),
        ("psql '{}'", "remove `psql`"),
        ("jdbc:{}", "jdbc:"),
        ('DATABASE_URL="{}"', "variable's name"),
    ],
)
def test_what_cannot_be_applied_is_refused_with_its_remedy(site, log_in, form, remedy):
    with pytest.raises(CipherMQError, match=remedy) as raised:
        log_in(form.format(site.url))
    assert quote(PASSWORD, safe="") not in str(raised.value)


def test_what_a_provider_routes_by_is_passed_on():
    address = DatabaseAddress("postgres://a%40b.c@/d?host=/cloudsql/p:r:i&options=endpoint%3De")
    assert address.hosts == [("/cloudsql/p:r:i", None)]
    assert address.settings.items() >= {"user": "a@b.c", "options": "endpoint=e"}.items()
