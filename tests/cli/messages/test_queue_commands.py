"""``queues update`` and ``queues show``, and commands on dead letters while there are none."""

from __future__ import annotations

import re

import pytest

from ciphermq.cli.main import run
from cli.live import broker, deployment
from cli.stored import run_json

Capture = pytest.CaptureFixture[str]

__all__ = ["broker", "deployment"]

pytestmark = [pytest.mark.usefixtures("broker"), pytest.mark.extended]


def fields(capsys: Capture, command: str) -> dict[str, str]:
    capsys.readouterr()
    assert run(command.split()) == 0
    lines = capsys.readouterr().out.splitlines()
    return dict(re.split(r" {2,}", line, maxsplit=1) for line in lines)


def test_an_inbox_is_updated_and_shown(capsys: Capture) -> None:
    before = fields(capsys, "queues show bob -i bob")
    assert (before["kind"], before["max-bytes"], before["ttl"]) == ("inbox", "-", "-")
    after = fields(capsys, "queues update bob -i bob --max-bytes 10MB --ttl 5m --ack-timeout 1.5")
    assert after == {**before, "max-bytes": "10000000", "ttl": "5m", "ack-timeout": "1500ms"}
    assert fields(capsys, "queues update bob --reset ttl --reset ack-timeout") == {
        **before,
        "max-bytes": "10000000",
    }
    status, info = run_json(capsys, "queues", "show", "bob")
    assert (status, info["max_bytes"], info["ttl_ms"], info["bindings"]) == (0, 10**7, 0, [])


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("queues update bob", 2),
        ("queues update bob --ttl 1m --reset ttl", 2),
        ("queues update bob --reset owner", 2),
        ("queues update bob --ttl inf", 2),
        ("queues update bo --ttl 1m", 3),
        ("queues show bo", 3),
        ("dead list bob -i bob", 0),
        ("dead redrive bob -i bob", 0),
        ("dead list nobody", 3),
        ("access check bob consume orders", 2),
        ("access check bob purge exchange:news", 2),
        ("access check bob dead-letter queue:bob", 0),
    ],
)
def test_each_queue_command_exits_with_the_expected_status(command: str, status: int) -> None:
    assert run(command.split()) == status
