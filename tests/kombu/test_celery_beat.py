"""A real `celery beat` sends the schedule of the Celery guide."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery_apps import Application, application
from kombu_connections import wait_until

from ciphermq.testing import TemporaryBroker
from support.user.pages import programs
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

TASKS, _ = programs("extensions/celery", heading="Use CipherMQ as Celery's broker")
(SCHEDULE,) = programs("extensions/celery", heading="Run tasks on a schedule")

SHORTER_TIMES = """
app.conf.beat_schedule["samples"]["schedule"] = 0.1
app.conf.broker_url += "&timeout=1"
"""


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[TemporaryBroker]:
    with TemporaryBroker() as broker:
        for name, value in broker.environment("shop").items():
            monkeypatch.setenv(name, value)
        yield broker


@pytest.fixture
def shop(tmp_path: Path, broker: TemporaryBroker) -> Iterator[Application]:
    with application(tmp_path, broker.url) as made:
        (tmp_path / "tasks.py").write_text(TASKS + SCHEDULE + SHORTER_TIMES)
        yield made


def next_sent(shop: Application) -> str:
    """Wait until beat has sent another task, and return that task's id."""

    def sent() -> list[str]:
        return re.findall(r"tasks\.pack sent\. id->(\S+)\n", shop.log("beat"))

    before = len(sent())
    wait_until(lambda: len(sent()) > before, lambda: shop.log("beat"))
    return sent()[before]


def test_scheduled_tasks_wait_for_a_worker_and_resume_after_an_outage(
    shop: Application, broker: TemporaryBroker
) -> None:
    beat = shop.start("beat", "celery", "-A", "tasks", "beat", "-l", "debug")
    before_any_worker = next_sent(shop)
    shop.worker("worker", "-c", "1", "--without-mingle")
    shop.wait_for("worker", f"[{before_any_worker}] succeeded")
    assert "'samples, packed at try 1'" in shop.log("worker")

    errors = shop.log("beat").count("Message Error")
    broker.stop()
    wait_until(lambda: shop.log("beat").count("Message Error") > errors, lambda: shop.log("beat"))
    broker.start()
    shop.wait_for("worker", f"[{next_sent(shop)}] succeeded")

    beat.terminate()
    assert beat.wait(TIMEOUT) == 0, shop.log("beat")
