"""The manual's commands to back up, to make a staging copy, and to remove CipherMQ."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, contextmanager

import pytest
from sqlalchemy import NullPool, create_engine, inspect, text

from ciphermq import Service
from ciphermq.testing import TemporaryBroker
from support.sql.databases import Database
from support.sql.postgres import required_binaries
from support.user.pages import blocks, section

pytestmark = pytest.mark.extended
REMOVAL = "Remove CipherMQ from an application"
with_sqlite = pytest.mark.skipif(
    shutil.which("sqlite3") is None, reason="needs SQLite's shell (Debian: apt install sqlite3)"
)


def shell(lines, directory, **variables):
    command = ["bash", "-e", "-o", "pipefail", "-c", re.sub(r"(?m)^\$ ", "", lines)]
    subprocess.run(command, cwd=directory, env=os.environ | variables, check=True)


def engine_for(url):
    return create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)


def column(engine, query="SELECT item FROM invoices ORDER BY 1"):
    with engine.connect() as db:
        return db.scalars(text(query)).all()


@contextmanager
def having_billed(engine, item):
    """Run a service in a new deployment, and yield it once it has billed `item`."""
    with TemporaryBroker() as broker:
        service = Service("billing", database=engine, identity=broker.identity("billing"))
        service.on_start(
            lambda db: db.execute(text("CREATE TABLE IF NOT EXISTS invoices (item text)"))
        )

        @service.handler(senders="billing", transaction=False)
        def bill(item: str):
            with engine.begin() as db:
                db.execute(text("INSERT INTO invoices VALUES (:item)"), {"item": item})

        broker.run(service, database=engine)
        with engine.begin() as db:
            service.send(db, item, to="billing")
        broker.wait_until_idle()
        yield service


@with_sqlite
def test_a_backup_in_wal_mode_is_complete_and_the_file_can_be_switched_back(tmp_path):
    (back_up,) = blocks("services/sqlite", "console", "Back up")
    (switch_back,) = re.findall(r"`(sqlite3 .*DELETE.*?)`", section("operations/upgrading"))
    engine = engine_for(f"sqlite:///{tmp_path}/app.db")
    assert column(engine, "PRAGMA journal_mode = WAL") == ["wal"]
    with having_billed(engine, "book"):
        shell(back_up, tmp_path)
    assert column(engine_for(f"sqlite:///{tmp_path}/backup.db")) == ["book"]
    assert column(engine, "PRAGMA journal_mode") == ["wal"]
    shell(switch_back, tmp_path)
    with having_billed(engine, "pen"):
        assert column(engine, "PRAGMA journal_mode") == ["delete"]
    assert column(engine) == ["book", "pen"]


def sqlite_steps(page, heading=None):
    return blocks(page, "console", heading)[-1]


@with_sqlite
@pytest.mark.parametrize(
    ("page", "heading", "copy"),
    [
        ("services/sqlite", "Back up", "backup.db"),
        ("operations/platforms", "Make a staging copy", "staging.db"),
    ],
)
def test_a_copy_is_private_and_replaces_the_previous_one(page, heading, copy, tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None)) as db:
        db.execute("CREATE TABLE invoices (item text)")
        for item in ("book", "pen"):
            db.execute("INSERT INTO invoices VALUES (?)", [item])
            shell(f"umask 022\n{sqlite_steps(page, heading)}", tmp_path)
    assert column(engine_for(f"sqlite:///{tmp_path / copy}")) == ["book", "pen"]
    assert (tmp_path / copy).stat().st_mode & 0o777 == 0o600


CRASHING_WRITER = """
import os, sqlite3, sys
db = sqlite3.connect("app.db")
db.execute(f"PRAGMA journal_mode = {sys.argv[1]}")
db.executescript("CREATE TABLE invoices (item text); INSERT INTO invoices VALUES ('book')")
db.execute("INSERT INTO invoices VALUES (hex(zeroblob(2000000)))")
os._exit(0)
"""


@with_sqlite
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_backup_works_after_a_writer_has_crashed(mode, tmp_path):
    """The writer's changes outgrow SQLite's cache, so they have reached the file."""
    subprocess.run([sys.executable, "-c", CRASHING_WRITER, mode], cwd=tmp_path, check=True)
    shell(sqlite_steps("services/sqlite", "Back up"), tmp_path)
    assert column(engine_for(f"sqlite:///{tmp_path}/backup.db")) == ["book"]


@with_sqlite
def test_a_backup_of_a_missing_database_fails_and_keeps_the_previous_backup(tmp_path):
    (tmp_path / "backup.db").write_text("yesterday")
    with pytest.raises(subprocess.CalledProcessError):
        shell(sqlite_steps("services/sqlite", "Back up"), tmp_path)
    assert (tmp_path / "backup.db").read_text() == "yesterday"


@with_sqlite
@pytest.mark.parametrize("lock", ["IMMEDIATE", "EXCLUSIVE"])
def test_a_removal_waits_for_the_running_application(lock, tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db", check_same_thread=False)) as db:
        db.executescript(f"CREATE TABLE ciphermq_outbox (id); BEGIN {lock}")
        view = threading.Timer(0.5, db.commit)
        view.start()
        try:
            shell(sqlite_steps("operations/platforms", REMOVAL), tmp_path)
        finally:
            view.join()
        assert db.execute("SELECT name FROM sqlite_master").fetchall() == []


@pytest.mark.parametrize("program", ["psql", pytest.param("sqlite3", marks=with_sqlite)])
def test_a_staging_copy_works_alone_and_a_removal_leaves_only_the_applications_data(
    program, request, tmp_path
):
    urls = [f"sqlite:///{tmp_path}/{name}.db" for name in ("app", "staging")]
    path = os.environ["PATH"]
    if program == "psql":
        database = request.getfixturevalue("database")
        urls = [database.url, Database.create(database.server).url]
        path = f"{required_binaries()}:{path}"
    production, staging = map(engine_for, urls)

    def follow(heading):
        (lines,) = (
            it for it in blocks("operations/platforms", "console", heading) if program in it
        )
        shell(lines, tmp_path, DATABASE_URL=urls[0], STAGING_URL=urls[1], PATH=path)

    with having_billed(production, "book") as service:
        with production.begin() as db:
            service.send(db, "production's own", to="billing", delay=3600)
        follow("Make a staging copy")
    assert inspect(staging).get_table_names() == ["invoices"]
    with having_billed(staging, "rehearsal"):
        assert column(staging) == ["book", "rehearsal"]

    follow(REMOVAL)
    assert (inspect(production).get_table_names(), column(production)) == (["invoices"], ["book"])
    assert list(tmp_path.glob("app.db?*")) == []
