"""``ciphermq service install proxy``: a unit that systemd accepts."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq.cli.main import run
from support.systemd import USER, verified


def test_the_unit_and_the_commands_that_start_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["service", "install", "proxy", "--name", "amqp", "--directory", str(tmp_path)]
    assert run([*words, "--user", "no-such-user"]) == 0
    assert capsys.readouterr().out.splitlines()[2:] == [
        "  useradd --system --shell /usr/sbin/nologin no-such-user",
        "  systemctl daemon-reload",
        "  systemctl enable --now amqp",
    ]
    assert run([*words, "--user", USER]) == 0
    unit = verified(tmp_path / "amqp.service")
    assert "--config /var/lib/amqp/proxy.toml" in unit["ExecStart"]
    assert unit["RuntimeDirectory"] == unit["StateDirectory"] == "amqp"


def test_a_directory_that_can_not_be_written(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["service", "install", "proxy", "--directory", "/no/such"]) == 2
    assert "/no/such/ciphermq-proxy.service" in capsys.readouterr().err
