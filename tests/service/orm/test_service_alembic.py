"""Alembic and Flask-Migrate beside a service's tables.

Alembic finds the plug-in by its entry point, so these tests need the project to be installed.
"""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import metadata
from types import ModuleType, SimpleNamespace

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, inspect, text

from ciphermq import Service
from ciphermq._common import old_alembic
from support.user.pages import programs

pytestmark = pytest.mark.extended

FLASK_APP = """
from flask import Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

app = Flask("billing")
app.config["SQLALCHEMY_DATABASE_URI"] = {url!r}
db = SQLAlchemy(app)
Migrate(app, db)

class Invoice(db.Model):
    id = db.Column(db.Integer, primary_key=True)

if __name__ == "__main__":
    for command in ("init", "migrate", "upgrade", "migrate"):  # the last finds no changes
        with app.app_context():
            app.cli.main(["db", command], standalone_mode=False)
"""


@pytest.fixture
def engine(where):
    is_url = isinstance(where, str)
    made = create_engine(where.replace(":", "+psycopg:", 1) if is_url else f"sqlite:///{where}")
    yield made
    made.dispose()


@pytest.fixture
def run_service(engine, broker):
    """Return a function that lets a service create all its tables, and returns their names."""

    def run():
        service = Service("billing", database=engine)
        service.handler(senders="billing")(ignore)
        broker.run(service, database=engine)
        service.stop()
        return {name for name in inspect(engine).get_table_names() if name.startswith("ciphermq_")}

    return run


def ignore(job: str, db):
    pass


def changes(engine, models, **options):
    with engine.connect() as connection:
        found = compare_metadata(MigrationContext.configure(connection, opts=options), models)
    return sorted((each[0], each[-1].name) for each in found)


def test_autogenerate_changes_only_the_applications_tables(engine, run_service, caplog):
    assert len(run_service()) > 10
    with engine.begin() as connection:
        for name in ("obsolete", "filtered", "ciphermq_declared"):
            connection.execute(text(f"CREATE TABLE {name} (id integer)"))
    expected = [
        ("add_column", "added"),
        ("add_table", "ciphermq_new"),
        ("remove_table", "obsolete"),
    ]
    caplog.set_level("INFO", "alembic")

    for schema in (None, engine.dialect.default_schema_name):
        models = MetaData(schema=schema)
        Table("ciphermq_declared", models, Column("id", Integer), Column("added", Integer))
        Table("ciphermq_new", models, Column("id", Integer))
        assert changes(engine, models, include_name=lambda name, *_: name != "filtered") == expected
    assert "ciphermq_outbox" not in caplog.text


def test_autogenerate_leaves_our_tables_in_another_schema(database):
    database.execute("CREATE SCHEMA jobs; CREATE TABLE jobs.ciphermq_inbox (id integer)")
    engine = create_engine(database.url.replace(":", "+psycopg:", 1))
    models = MetaData()
    Table("ciphermq_inbox", models, Column("id", Integer))
    assert changes(engine, models, include_schemas=True) == [("add_table", "ciphermq_inbox")]
    engine.dispose()


def test_the_guides_filter_works_without_the_plugin(engine, run_service):
    ours = run_service()
    without = {"autogenerate_plugins": ["alembic.autogenerate.*", "~alembic.autogenerate.ciphermq"]}
    assert ours <= {name for _, name in changes(engine, MetaData(), **without)}

    options = {}
    names = {"context": SimpleNamespace(configure=options.update)}
    exec(
        *programs("services/postgresql", heading="Alembic"),
        names | {"connection": 0, "target_metadata": 0},
    )
    assert changes(engine, MetaData(), include_name=options["include_name"], **without) == []


@pytest.mark.long
def test_flask_migrate_leaves_our_tables(engine, run_service, tmp_path):
    ours = run_service()
    url = engine.url.render_as_string(hide_password=False)
    (tmp_path / "app.py").write_text(FLASK_APP.format(url=url))
    done = subprocess.run([sys.executable, "app.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (migration,) = tmp_path.glob("migrations/versions/*.py")
    assert set(re.findall(r"_table\('(\w+)'", migration.read_text())) == {"invoice"}
    assert set(inspect(engine).get_table_names()) == ours | {"invoice", "alembic_version"}


def test_the_plugin_loads_as_a_module_and_as_a_list_of_modules():
    (entry,) = metadata.entry_points(group="alembic.plugins", name="alembic.autogenerate.ciphermq")
    assert isinstance(plugin := entry.load(), ModuleType)
    assert list(plugin) == [plugin]


def test_the_plugin_imports_no_other_package_and_survives_an_unknown_alembic():
    program = """
import sys
from ciphermq_alembic import PLUGIN
assert not {"alembic", "ciphermq", "sqlalchemy"} & set(sys.modules)
sys.modules["alembic.util"] = type(sys)("alembic.util")
PLUGIN.setup(object())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, "include_name" in done.stderr) == (0, True), done.stderr


@pytest.mark.parametrize(
    ("version", "table", "warnings"),
    [
        ("1.17.2", "alembic_version (version_num text)", 1),
        ("1.17.2", 'revisions ("version_num" text)', 1),
        ("1.9.4", "documents (version_number text)", 0),
        ("1.18.0", "alembic_version (version_num text)", 0),
    ],
)
def test_a_service_warns_when_it_creates_tables_beside_an_old_alembic(
    engine, run_service, tmp_path, monkeypatch, request, caplog, version, table, warnings
):
    (installed := tmp_path / "packages" / f"alembic-{version}.dist-info").mkdir(parents=True)
    (installed / "METADATA").write_text(f"Name: alembic\nVersion: {version}\n")
    monkeypatch.syspath_prepend(installed.parent)
    with engine.begin() as connection:
        connection.execute(text(f"CREATE TABLE {table}"))

    def as_in_a_new_process():
        old_alembic.is_installed.cache_clear()
        old_alembic.warn_once.cache_clear()

    request.addfinalizer(as_in_a_new_process)
    for _ in range(2):  # the second start finds its tables
        as_in_a_new_process()
        run_service()
        assert caplog.text.count("include_name") == warnings
