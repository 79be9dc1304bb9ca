"""`receive --wait` counts only the time in which the receiver waits for the broker."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.receiving.opening.unseal import Unsealer
from ciphermq.errors import Unavailable
from cli.live import broker, deployment, receive, send

__all__ = ["broker", "deployment"]

pytestmark = [pytest.mark.usefixtures("broker"), pytest.mark.extended]


@pytest.fixture(autouse=True)
def waiting_message(broker, tmp_path: Path, capsys) -> None:
    (tmp_path / "in").write_text("one\n")
    assert send("bob", tmp_path / "in") == 0
    capsys.readouterr()


@pytest.mark.parametrize(("owner", "step"), [(BrokerConnection, "consume"), (Unsealer, "open")])
def test_a_step_that_takes_longer_than_the_timeout_does_not_end_the_run(
    owner, step, monkeypatch, capsys
) -> None:
    real, begun, finished = getattr(owner, step), [], []

    async def slow(*arguments, **options):
        begun.append(step)
        await asyncio.sleep(0.2)
        finished.append(step)
        return await real(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, slow)
        assert receive("--raw", until=lambda: bool(begun), wait=0.05) == 0
    assert finished
    # On a slow machine, the delivery itself may take longer than the timeout.
    assert receive("--raw") == 0
    assert capsys.readouterr().out == "one\n"


def test_an_outage_is_not_taken_for_an_empty_queue(monkeypatch, capsys) -> None:
    async def refuse(*_arguments, **_options):
        raise Unavailable("the database is down")

    with monkeypatch.context() as outage:
        outage.setattr(BrokerConnection, "consume", refuse)
        assert receive("--raw", until=lambda: True) == 1
    assert receive("--raw") == 0
    assert capsys.readouterr().out == "one\n"


def test_a_timeout_of_zero_takes_no_message(capsys) -> None:
    assert run(["receive", "--raw", "--identity", "bob", "--wait", "0"]) == 0
    assert capsys.readouterr().out == ""
    assert receive("--raw") == 0
    assert capsys.readouterr().out == "one\n"
