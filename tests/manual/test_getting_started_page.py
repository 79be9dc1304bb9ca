"""The commands of Getting started work in the page's order, in the directory that it makes."""

from __future__ import annotations

import io
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.client.identity.enrol import fingerprint_of
from support.background import background_broker
from support.deployment import make_deployment
from support.pages import DOCS

PAGE = (DOCS / "guides/getting-started.md").read_text()
COMMANDS = re.findall(r'^\$ (?:echo "(.*)" \| )?ciphermq (.*)$', PAGE, re.MULTILINE)
ON_THE_CLIENTS_MACHINE = re.compile(r"identity (import|request)|receive .*billing")


def test_the_commands_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    deployment = make_deployment(tmp_path / "made")
    beside_ca, client_machine = tmp_path / "first-queue", tmp_path / "client"
    beside_ca.mkdir()
    client_machine.mkdir()
    (beside_ca / "ciphermq").symlink_to(deployment.home)
    monkeypatch.delenv("CIPHERMQ_HOME", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(client_machine))
    with background_broker(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        for piped, command in COMMANDS:
            line = command.replace("/run/secrets/", "").replace("/data/", f"{client_machine}/")
            words = shlex.split(line, comments=True)
            if words[0] in {"init", "server"}:  # the deployment and its broker are there
                continue
            if words[0] == "receive":
                words += ["--wait", "0"]
            if words[:2] == ["keys", "trust"]:  # in place of the person who confirms it
                fingerprint = fingerprint_of(deployment.load(words[2]).certificate)
                words += ["--fingerprint", fingerprint.hex()]
            here, other = beside_ca, client_machine
            if ON_THE_CLIENTS_MACHINE.match(command):
                here, other = other, here
            for carried in words:
                if (other / carried).is_file() and not (here / carried).exists():
                    shutil.copy(other / carried, here)
            monkeypatch.chdir(here)
            monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(f"{piped}\n".encode())))
            assert run(words) == 0, f"{command}: {capsys.readouterr().err}"
