"""The programs of the guide on background jobs run, and a job that waits holds up no view."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ciphermq.testing import TemporaryBroker
from support.sql.databases import Database
from support.user.pages import programs
from support.user.terminals import Terminals

pytestmark = pytest.mark.extended

SQLALCHEMY_JOBS, FASTAPI_ROUTE = programs("services/jobs", heading="With SQLAlchemy and FastAPI")
REMINDERS = "\n".join(
    programs("services/jobs", heading="Run a job later, or cancel it", subsections=True)
)
(DJANGO_JOBS,) = programs("services/jobs", heading="With Django")

MAIL = """
import pathlib, time

def send(address, idempotency_key):
    if address == "unknown":
        raise ConnectionError("the mail server refuses the address")
    while not pathlib.Path("mail-server-answers").exists():
        time.sleep(0.05)
    print(f"mailed {address} with the key {idempotency_key}", flush=True)
"""

SQLALCHEMY_MODELS = """
import os
from datetime import datetime
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

engine = create_engine(os.environ["DATABASE_URL"])
SessionLocal = sessionmaker(engine)

class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]

class Bonus(Base):
    __tablename__ = "shop_bonus"

class Order(Base):
    __tablename__ = "shop_order"
    mail_status: Mapped[str]

class Appointment(Base):
    __tablename__ = "shop_appointment"
    starts_at: Mapped[datetime | None]
    reminder_id: Mapped[str | None]

Base.metadata.create_all(engine)
"""

BOOKING = """
from datetime import UTC, datetime, timedelta
from shop.jobs import move_appointment
from shop.models import Appointment, SessionLocal

with SessionLocal.begin() as db:
    db.add(Appointment(id=1, email="grace"))
move_appointment(1, datetime.now(UTC) + timedelta(days=500))
move_appointment(1, datetime.now(UTC) + timedelta(days=1, seconds=1))
"""

FASTAPI_REQUEST = """
import os
from fastapi.testclient import TestClient
from shop.web import app

TestClient(app).post("/orders", params={"email": os.environ["EMAIL"]}).raise_for_status()
"""

DJANGO_SETTINGS = """
INSTALLED_APPS = ["shop", "ciphermq.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
"""

DJANGO_MODELS = """
from django.db import models

class Bonus(models.Model):
    email = models.TextField()

class Order(models.Model):
    email = models.TextField()
    mail_status = models.TextField()
"""

DJANGO_REQUEST = """
import os
import django

django.setup()
from shop.jobs import place_order

place_order(os.environ["EMAIL"])
"""

DJANGO_COMMAND = """
import os
from django.core.management import execute_from_command_line

execute_from_command_line(["manage.py", *os.environ["COMMAND"].split()])
"""


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    with TemporaryBroker() as broker, Terminals(tmp_path, broker.environment("shop")) as made:
        (tmp_path / "shop").mkdir()
        made.save("shop/__init__.py", "")
        made.save("shop/mail.py", MAIL)
        yield made


def check_jobs(
    terminals: Terminals,
    worker: Any,
    place_order: Callable[[str], object],
    rows: Callable[[str], list[Any]],
) -> None:
    def statuses() -> dict[str, str]:
        return dict(rows("SELECT email, mail_status FROM shop_order"))

    worker.shows("the service is ready")
    place_order("ada")
    worker.until(lambda: statuses() == {"ada": "running"})

    # While that job waits for the mail server, a view writes, and both kinds of job go on.
    place_order("unknown")
    worker.until(lambda: statuses() == {"ada": "running", "unknown": "failed"})
    worker.until(lambda: len(rows("SELECT email FROM shop_bonus")) == 2)

    terminals.save("mail-server-answers", "")
    worker.until(lambda: statuses()["ada"] == "sent")
    assert worker.stop().count("mailed ada with the key shop/") == 1
    assert sorted(rows("SELECT email FROM shop_bonus")) == [("ada",), ("unknown",)]


def sqlite_rows(terminals: Terminals) -> Callable[[str], list[Any]]:
    return lambda query: terminals.rows("shop.db", f"({query})")


@pytest.mark.parametrize("vendor", ["sqlite", "postgresql"])
def test_the_pages_jobs_run_with_sqlalchemy_and_fastapi(
    vendor: str, terminals: Terminals, request: pytest.FixtureRequest
) -> None:
    url, rows = "sqlite:///shop.db", sqlite_rows(terminals)
    if vendor == "postgresql":
        database: Database = request.getfixturevalue("database")
        url, rows = database.url.replace("postgresql:", "postgresql+psycopg:"), database.rows
    terminals.save("shop/models.py", SQLALCHEMY_MODELS)
    terminals.save("shop/jobs.py", SQLALCHEMY_JOBS)
    terminals.save("shop/web.py", FASTAPI_ROUTE)

    def place_order(email: str) -> None:
        terminals.run(FASTAPI_REQUEST, DATABASE_URL=url, EMAIL=email)

    worker = terminals.start("ciphermq run shop.jobs", DATABASE_URL=url)
    check_jobs(terminals, worker, place_order, rows)


def test_the_pages_worker_mails_a_moved_reminder(terminals: Terminals) -> None:
    terminals.save("shop/models.py", SQLALCHEMY_MODELS)
    terminals.save("shop/jobs.py", SQLALCHEMY_JOBS + REMINDERS)
    terminals.save("mail-server-answers", "")
    worker = terminals.start("ciphermq run shop.jobs", DATABASE_URL="sqlite:///shop.db")
    worker.shows("the service is ready")
    terminals.run(BOOKING, DATABASE_URL="sqlite:///shop.db")
    assert worker.shows("mailed grace").stop().count("mailed") == 1


def test_the_pages_jobs_run_with_django_on_sqlite(terminals: Terminals) -> None:
    terminals.save("settings.py", DJANGO_SETTINGS)
    terminals.save("shop/models.py", DJANGO_MODELS)
    terminals.save("shop/jobs.py", DJANGO_JOBS)
    settings = {"DJANGO_SETTINGS_MODULE": "settings"}
    terminals.run(DJANGO_COMMAND, COMMAND="migrate --run-syncdb", **settings)

    def place_order(email: str) -> None:
        terminals.run(DJANGO_REQUEST, EMAIL=email, **settings)

    worker = terminals.start(DJANGO_COMMAND, COMMAND="ciphermq_run shop.jobs", **settings)
    check_jobs(terminals, worker, place_order, sqlite_rows(terminals))
