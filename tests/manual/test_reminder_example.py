"""The guide's examples delay and cancel a job, and move a reminder with its appointment."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import time_machine
from sqlalchemy import create_engine, event
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from ciphermq.testing import InlineBroker
from support.user.pages import programs

JOBS, _ = programs("services/jobs", heading="With SQLAlchemy and FastAPI")
(CLOCK_TEST,) = programs("services/testing", heading="Move the clock")
(LATER,) = programs("services/jobs", heading="Run a job later, or cancel it")
(REMINDERS,) = programs("services/jobs", heading="Move or cancel a reminder")
(BRIDGES,) = programs("services/jobs", heading="Wait for more than 365 days")
DAY = timedelta(days=1)


class Base(DeclarativeBase):
    pass


class Appointment(Base):
    __tablename__ = "appointment"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    starts_at: Mapped[datetime | None]
    reminder_id: Mapped[str | None]


class Order(Base):
    __tablename__ = "shop_order"
    id: Mapped[int] = mapped_column(primary_key=True)
    mail_status: Mapped[str]


@pytest.fixture(params=["sqlite", "postgresql"])
def shop(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Any]:
    """The example's module, with the application's modules that it imports, and one appointment."""
    if request.param == "sqlite":
        engine = create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    else:
        engine = create_engine(request.getfixturevalue("database").url.replace(":", "+psycopg:", 1))
    Base.metadata.create_all(engine)
    sessions, mailed = sessionmaker(engine), []
    with sessions.begin() as db:
        db.add(Appointment(id=1, email="ada"))
    mail = SimpleNamespace(send=lambda _, idempotency_key: mailed.append(idempotency_key))
    example: Any = ModuleType("shop.jobs")
    for name, module in {
        "shop": SimpleNamespace(mail=mail),
        "shop.mail": mail,
        "shop.jobs": example,
        "shop.models": SimpleNamespace(
            Appointment=Appointment, Bonus=None, Order=Order, SessionLocal=sessions
        ),
    }.items():
        monkeypatch.setitem(sys.modules, name, module)
    with InlineBroker() as broker:
        exec(JOBS + LATER + REMINDERS, vars(example))
        example.broker, example.mailed = broker, mailed
        yield example
    engine.dispose()


def test_a_delayed_job_runs_at_its_time_unless_it_is_cancelled(shop: Any) -> None:
    with shop.SessionLocal.begin() as db:
        db.add(Order(id=1, mail_status="waiting"))
    at = datetime.now(UTC) + 2 * DAY
    kept = shop.mail_later(shop.Job(1, "ada"), at)
    cancelled = shop.mail_later(shop.Job(1, "ada"), at)
    assert shop.cancel_mail(cancelled)
    shop.broker.run_until_idle(shop.service, advance=1.9 * DAY)
    assert shop.mailed == []
    shop.broker.run_until_idle(shop.service, advance=0.2 * DAY)
    assert shop.mailed == [f"shop/{kept}"]
    assert not shop.cancel_mail(kept)


def test_only_the_reminder_of_the_last_committed_move_is_mailed(shop: Any) -> None:
    def fail(*_: object) -> None:
        raise ValueError("the slot is taken")

    now = datetime.now(UTC)
    shop.move_appointment(1, now + 3 * DAY)
    shop.move_appointment(1, now + 5 * DAY)
    event.listen(shop.SessionLocal, "before_commit", fail, once=True)
    with pytest.raises(ValueError, match="taken"):
        shop.move_appointment(1, now + 2 * DAY)
    first, second = shop.broker.sent(shop.service)
    shop.broker.run_until_idle(shop.service, advance=3 * DAY)
    assert (shop.mailed, shop.service.state(first.id).code) == ([], "cancelled")
    shop.broker.run_until_idle(shop.service, advance=3 * DAY)
    assert shop.mailed == [f"shop/{second.id}"]


def test_a_reminder_that_is_too_late_to_cancel_sends_no_mail(shop: Any) -> None:
    shop.move_appointment(1, datetime.now(UTC) + DAY / 2)
    shop.move_appointment(1, datetime.now(UTC) + 5 * DAY)
    shop.broker.run_until_idle(shop.service)
    first, _ = shop.broker.sent(shop.service)
    assert (shop.mailed, shop.service.state(first.id).status) == ([], "done")


def test_the_testing_pages_example_passes(shop: Any) -> None:
    exec(BRIDGES, vars(shop))
    names: dict[str, Any] = {}
    exec(CLOCK_TEST, names)
    names["test_a_distant_appointment_gets_its_reminder_a_day_before"](shop.broker)


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_reminder_bridges_several_years_and_can_be_moved_meanwhile(
    shop: Any, is_moved: bool
) -> None:
    exec(BRIDGES, vars(shop))
    now = datetime.now(UTC)
    shop.move_appointment(1, now + 1000.5 * DAY)
    mailed_on = []
    for day in (360, 400, 499, 500, 721, 999, 1000, 2000):
        with time_machine.travel(now + (day + 0.1) * DAY):
            if is_moved and day == 400:
                shop.move_appointment(1, now + 500.5 * DAY)
            shop.broker.run_until_idle(shop.service)
        mailed_on += [day] * (len(shop.mailed) - len(mailed_on))
    assert mailed_on == [500 if is_moved else 1000]


def test_advance_does_not_move_the_clock_that_at_is_compared_with(shop: Any) -> None:
    shop.broker.run_until_idle(shop.service, advance=10 * DAY)
    shop.move_appointment(1, datetime.now(UTC) + 4 * DAY)
    shop.broker.run_until_idle(shop.service, advance=2.9 * DAY)
    assert shop.mailed == []
    shop.broker.run_until_idle(shop.service, advance=0.2 * DAY)
    assert len(shop.mailed) == 1
