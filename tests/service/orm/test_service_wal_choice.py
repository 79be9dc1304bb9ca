"""The application chooses WAL for its ORM's file. It is told of that choice, and nothing else
switches the file.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, create_engine, text

from ciphermq import Inbox, Outbox, Service
from ciphermq._common.telemetry.formats import parts
from support.sql.databases import django_connection
from support.user.pages import programs

pytestmark = pytest.mark.extended


def run(file, statement):
    with closing(sqlite3.connect(file)) as db, db:
        return [row[0] for row in db.execute(statement)]


def state_of(file):
    return *run(file, "PRAGMA journal_mode"), file.stat().st_mode & 0o777


def django_site(file, code=""):
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": file, "OPTIONS": {}}
    if code.endswith(","):  # an entry for OPTIONS
        code = f"DATABASES['default']['OPTIONS'] = {{{code}}}"
    exec(code, {"DATABASES": {"default": settings}})
    return django_connection("postgresql://", **settings)


def flask_site(file, code=""):
    app = Flask("billing")
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{file}"
    app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"poolclass": NullPool}
    db = SQLAlchemy(app)
    db.app_of_test = app  # the extension refers to its application only weakly
    with app.app_context():
        exec(code, {"app": app, "db": db})
    return db


def alchemy_site(file, code=""):
    engine = create_engine(f"sqlite:///{file}", poolclass=NullPool)
    exec(code, {"engine": engine})
    return engine


def start_worker(broker, database):
    broker.run(Service("billing", database=database), database=database)


def advised_code(caplog):
    return [fields["code"] for text, fields in map(parts, caplog.records) if "not in WAL" in text]


@pytest.mark.parametrize("source", ["the warning", "the guide"])
@pytest.mark.parametrize(
    ("site", "orm"), [(django_site, "Django"), (flask_site, "Flask"), (alchemy_site, "SQLAlchemy")]
)
def test_a_worker_warns_once_and_the_advised_code_sets_wal(site, orm, source, file, broker, caplog):
    start_worker(broker, database := site(file))
    start_worker(broker, database)
    (code,) = advised_code(caplog)
    assert run(file, "PRAGMA journal_mode") == ["delete"]
    if source == "the guide":
        (code,) = programs("services/sqlite", heading=f"WAL in {orm}")
    run(file, f"VACUUM INTO '{(restored := file.with_name('restored.db'))}'")
    start_worker(broker, site(restored, code))
    assert run(restored, "PRAGMA journal_mode") == ["wal"]
    assert len(advised_code(caplog)) == 1


@pytest.mark.parametrize("autocommit", [False, True])
def test_the_advised_code_sets_wal_with_the_drivers_autocommit(autocommit, file, broker, caplog):
    start_worker(broker, alchemy_site(file))
    (code,) = advised_code(caplog)
    run(file, f"VACUUM INTO '{(restored := file.with_name('restored.db'))}'")
    options = {"poolclass": NullPool, "connect_args": {"autocommit": autocommit}}
    engine = create_engine(f"sqlite:///{restored}", **options)
    exec(code, {"engine": engine})
    for table in ("at_the_switch", "after_the_switch"):
        with engine.begin() as db:
            db.execute(text(f"CREATE TABLE {table} (number)"))
        assert run(restored, f"SELECT * FROM {table}") == []
    assert run(restored, "PRAGMA journal_mode") == ["wal"]


def test_wal_is_not_advised_for_a_file_with_a_second_name(file, broker, caplog):
    file.touch()
    os.link(file, file.with_name("link"))
    start_worker(broker, alchemy_site(file))
    assert "hard links" in caplog.text
    assert advised_code(caplog) == []


@pytest.mark.parametrize("has_worker", [False, True])
def test_an_outbox_or_inbox_leaves_the_file_of_a_services_orm_alone(has_worker, file, broker):
    run(file, "CREATE TABLE orders (number)")
    file.chmod(0o660)
    engine, identity = alchemy_site(file), broker.identity("billing")
    service = Service("billing", database=engine, identity=identity)
    if has_worker:
        broker.run(service, database=engine)
    with engine.begin() as db:
        reminder = service.send(db, "reminder", to="billing", delay=3600)
    with Outbox(file, identity=identity) as outbox, Inbox(file):
        outbox.cancel(reminder)
        with outbox.transaction() as db, engine.connect() as view:
            db.execute("INSERT INTO orders VALUES (1)")
            assert view.execute(text("SELECT * FROM orders")).all() == []
    assert service.state(reminder).status == "failed"
    assert state_of(file) == ("delete", 0o660)
    if not has_worker:
        assert run(shutil.copy(file, file.with_name("backup")), "SELECT * FROM orders") == [1]


@pytest.mark.parametrize("store", [lambda file: Outbox(file, plaintext=True), Inbox])
def test_a_file_that_no_service_uses_is_switched_and_made_private(store, file):
    with closing(sqlite3.connect(file)) as db:
        Outbox(db, plaintext=True)
    file.chmod(0o660)
    store(file).close()
    assert state_of(file) == ("wal", 0o600)


def test_a_service_with_a_path_switches_its_restored_file(file, broker):
    start_worker(broker, file)
    run(file, f"VACUUM INTO '{(restored := file.with_name('restored.db'))}'")
    assert run(restored, "PRAGMA journal_mode") == ["delete"]
    start_worker(broker, restored)
    assert state_of(restored) == ("wal", 0o600)
