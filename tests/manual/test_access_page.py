"""The page on access rules: its configuration is good, and its commands answer what it says."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from support.queues.background import background_broker
from support.queues.deployment import make_deployment
from support.user.pages import blocks

pytestmark = pytest.mark.extended

PAGE = "security/access"


def test_the_pages_rules_give_the_answers_that_it_prints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    deployment = make_deployment(tmp_path)
    (rules,) = blocks(PAGE, "toml", "Restrict what each client may do")
    before = deployment.config.read_text().partition("\n[access]\n")[0]
    deployment.config.write_text(f"{before}\n{rules}")
    monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
    assert run(["config", "check"]) == 0
    (console,) = blocks(PAGE, "console", "Find out why a client is refused")
    with background_broker(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        assert run(["queues", "declare", "orders"]) == 0
        for part in console.removeprefix("$ ").split("\n$ "):
            command, _, said = part.partition("\n")
            capsys.readouterr()
            status = run(shlex.split(command)[1:])
            assert capsys.readouterr().out.strip() == said.strip()
            assert status == (0 if said.startswith("yes") else 3)
