"""Commands and services take the forms of ``DATABASE_URL`` that django-environ reads."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

import pytest

from ciphermq import Outbox, PostgresOutbox, Service
from ciphermq.cli.main import run
from ciphermq.database.address import DatabaseAddress, without_passwords
from ciphermq.errors import UsageError
from support.sql.databases import Database
from support.sql.postgres import PASSWORD, USER

SCHEMES = (
    "postgres",
    "postgresql",
    "psql",
    "pgsql",
    "postgis",
    "prometheus_postgresql",
    "prometheus_postgis",
)
LOGIN = {"user": "me", "password": "s#cret"}
FORMS = {
    "me:s%23cret@db:6432/shop": LOGIN | {"host": "db", "port": "6432"},
    "me:s#cret@//cloudsql/project:region:db/shop": LOGIN | {"host": "/cloudsql/project:region:db"},
    "me:s#cret@:6432//run/postgresql/shop": LOGIN | {"host": "/run/postgresql", "port": "6432"},
    "//run/postgresql/shop": {"host": "/run/postgresql"},
    "%2Frun%2Fpostgresql/shop": {"host": "/run/postgresql"},
    "one:1,two:2/shop": {"host": "one,two", "port": "1,2"},
    "db/shop?CONN_MAX_AGE=60&atomic_requests=True&conn_health_checks=1": {"host": "db"},
    "db/shop?disable_server_side_cursors=True&sslmode=require": {
        "host": "db",
        "sslmode": "require",
    },
    "db/shop?options=-c+search_path%3Dapp": {"host": "db", "options": "-c search_path=app"},
}


@pytest.mark.parametrize("form", FORMS)
def test_each_scheme_has_each_form(form: str) -> None:
    for scheme in SCHEMES:
        url = f"{scheme}://{form}"
        assert DatabaseAddress(url).settings == FORMS[form] | {"dbname": "shop"}
        assert "cret" not in without_passwords(url)


def test_a_name_with_slashes_stays_a_name_if_the_url_has_a_host() -> None:
    for url in ("postgres://db//a/b", "postgres:////a/b?host=db"):
        assert DatabaseAddress(url).settings == {"host": "db", "dbname": "/a/b"}


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_url_is_never_taken_for_a_file(scheme: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    url = f"{scheme}://me:secret@db/shop"
    for make in (
        lambda: Outbox(url, plaintext=True),
        lambda: Service("shop", database=Path(url)),
        lambda: Service("shop", database=f'"{url}"'),
    ):
        with pytest.raises(UsageError) as caught:
            make()
        assert "secret" not in str(caught.value)


@pytest.mark.parametrize("scheme", ["sqlite", "spatialite", "prometheus_sqlite"])
def test_a_command_opens_a_sqlite_url(scheme: str, tmp_path: Path) -> None:
    Outbox(tmp_path / "shop.db", plaintext=True).close()
    assert run(["outbox", "status", f"{scheme}:///{tmp_path}/shop.db"]) == 0


def test_a_command_reaches_a_socket_as_on_cloud_run(
    database: Database, tmp_path_factory: pytest.TempPathFactory, monkeypatch, capsys
) -> None:
    database.execute(PostgresOutbox.schema_sql())
    sockets = tmp_path_factory.mktemp("s") / "project:region:db"
    sockets.mkdir()
    server = database.server
    (sockets / ".s.PGSQL.5432").symlink_to(server.directory / f".s.PGSQL.{server.port}")
    monkeypatch.setenv("PGHOST", str(sockets / "nothing"))  # in case the URL's host is overlooked
    url = f"postgis://{USER}:{quote(PASSWORD, safe='')}@/{sockets}/{database.name}"
    assert run(["outbox", "status", url]) == 0
    assert "0 waiting" in capsys.readouterr().out
