"""The guide's example moves a reminder together with its appointment."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from ciphermq import Service
from ciphermq.testing import InlineBroker
from support.user.pages import programs

(REMINDERS,) = programs("services/jobs", heading="Move or cancel a reminder")
DAY = timedelta(days=1)


class Base(DeclarativeBase):
    pass


class Appointment(Base):
    __tablename__ = "appointment"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    starts_at: Mapped[datetime | None]
    reminder_id: Mapped[str | None]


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
    example: Any = ModuleType("shop.reminders")
    for name, module in {
        "shop": SimpleNamespace(mail=mail),
        "shop.jobs": SimpleNamespace(service=Service("shop", database=sessions)),
        "shop.models": SimpleNamespace(Appointment=Appointment, SessionLocal=sessions),
        "shop.reminders": example,
    }.items():
        monkeypatch.setitem(sys.modules, name, module)
    with InlineBroker() as broker:
        exec(REMINDERS, vars(example))
        example.broker, example.mailed = broker, mailed
        yield example
    engine.dispose()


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
