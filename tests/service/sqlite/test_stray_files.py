"""A script in another directory doesn't send into a second SQLite file."""

from __future__ import annotations

import sqlite3
from contextlib import chdir, closing

import pytest
import sqlalchemy

from ciphermq import Service
from ciphermq.errors import UsageError

pytestmark = pytest.mark.extended

KINDS = {
    "path": lambda name: name,
    "url": lambda name: f"sqlite:///{name}",
    "engine": lambda name: sqlalchemy.create_engine(
        f"sqlite:///{name}", poolclass=sqlalchemy.NullPool
    ),
}


@pytest.fixture
def define(broker, tmp_path):
    """Return a function that defines a service in a module of the project in `tmp_path`."""
    (tmp_path / "shop").mkdir()

    def make(database, package="shop"):
        module = {"__file__": str(tmp_path / package / "jobs.py"), "__package__": package}
        given = {"Service": Service, "database": database, "identity": broker.identity("shop")}
        return eval("Service('shop', database=database, identity=identity)", module | given)

    return make


def send(service):
    with service.transaction() as db:
        return service.send(db, "report", to="shop")


@pytest.mark.parametrize("package", ["", "shop"])
@pytest.mark.parametrize("kind", KINDS)
def test_only_the_projects_directory_gets_a_new_outbox(kind, package, define, tmp_path):
    for elsewhere in (tmp_path / "shop", tmp_path.parent):
        name = f"{tmp_path.name}.db"
        with chdir(elsewhere), pytest.raises(UsageError, match="absolute path"):
            send(define(KINDS[kind](name), package))
        assert kind == "engine" or not (elsewhere / name).exists()
    with chdir(tmp_path):
        assert send(define(KINDS[kind]("shop.db"), package))
    with chdir(tmp_path / "shop"):
        assert send(define(KINDS[kind](str(tmp_path / "absolute.db")), package))


def test_a_file_that_the_scripts_own_connection_has_created_is_refused(define, tmp_path):
    with chdir(tmp_path / "shop"), closing(sqlite3.connect("shop.db")) as db:
        db.execute("CREATE TABLE orders (item)")
        with pytest.raises(UsageError, match="absolute path"):
            define("shop.db").send(db, "report", to="shop")


async def test_a_script_sends_from_any_directory_in_which_a_worker_has_run(define, tmp_path):
    with chdir(tmp_path / "shop"):
        script = define("shop.db")
        with pytest.raises(UsageError, match="absolute path"):
            send(script)
        async with define("shop.db").lifespan():
            assert send(script)
