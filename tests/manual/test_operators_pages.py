"""The commands of the operators' how-tos do what their pages say."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciphermq import sync
from ciphermq.cli.main import run
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import CertificateKeyChanged, CipherMQError
from ciphermq.testing.processes import CommandProcess
from support.queues.background import background_broker
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.user import pages
from support.user.pages import ROOT
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

BROKER_DATA = "runbooks/broker-data"
IDENTITIES = "security/identities"


def commands(page: str, heading: str | None = None) -> list[str]:
    found = pages.commands(page, heading, subsections=True)
    assert found
    return found


def do(*lines: str) -> None:
    for line in lines:
        match shlex.split(line.replace("./deployment", "."), comments=True):
            case ["ciphermq", *words]:
                if {"purge", "drop", "repair"} & {*words}:  # these ask a person first
                    words.append("--yes")
                assert run([word.removeprefix("/var/backups/") for word in words]) == 0, line
            case ["mkdir", name]:
                Path(name).mkdir()
            case [program, source, target]:
                {"mv": shutil.move, "cp": shutil.copy}[program](source, target)
            case _:
                pytest.fail(line)


def enter(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    monkeypatch.chdir(deployment.home)
    monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(deployment.home / "config"))
    return deployment


@pytest.fixture
def deployment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    return enter(make_deployment(tmp_path, ["orders", "billing"]), monkeypatch)


@contextmanager
def serving(deployment: Deployment) -> Iterator[None]:
    with background_broker(deployment) as broker, pytest.MonkeyPatch.context() as patch:
        patch.setenv("CIPHERMQ_URL", broker.url)
        yield


def send(*texts: str) -> list[str]:
    with sync.connect(identity="billing") as billing, sync.connect(identity="orders") as orders:
        billing.register_key()
        return [str(orders.sender("billing").send(text)) for text in texts]


def receive() -> str:
    with sync.connect(identity="billing") as billing, billing.receiver(limit=1) as messages:
        (text,) = [message.text for message in messages]
    return text


def test_a_restore_keeps_messages_and_later_revocations(deployment: Deployment) -> None:
    (back_up,) = commands("operations/backups", "Back up the broker")
    *restore, _ = commands(BROKER_DATA, "On one server")
    with serving(deployment):
        send("kept")
        do(back_up)
    do(commands(IDENTITIES, "Revoke a client")[0].replace("billing", "admin"), *restore)
    assert Path("server/crl.pem").read_bytes() == Path("ca/crl.pem").read_bytes()
    do(*commands(BROKER_DATA, "Repair a damaged journal"))
    do(commands(BROKER_DATA, "When data is missing")[0])
    with serving(deployment):
        assert receive() == "kept"


@pytest.mark.parametrize(
    ("lost", "remedy"),
    [
        ("data", commands(BROKER_DATA, "On one server")[-1]),
        ("data/journal", commands(BROKER_DATA, "When data is missing")[-1]),
    ],
    ids=["start-empty", "repair"],
)
def test_a_broker_starts_once_its_loss_is_accepted(
    deployment: Deployment, tmp_path: Path, lost: str, remedy: str
) -> None:
    def start() -> None:
        # Only the command writes and checks the markers by which a broker notices a loss.
        words = ["server", "--config", str(deployment.config)]
        broker = CommandProcess("broker", words, log=tmp_path / "broker.log", environment={})
        try:
            broker.wait_for("ciphermq ready on", TIMEOUT)
        finally:
            broker.kill()

    start()
    shutil.rmtree(deployment.server_dir / lost)
    assert run(["journal", "verify", "server"]) != 0
    do(remedy)
    start()


def test_a_queue_works_after_a_purge_new_limits_and_a_pause(deployment: Deployment) -> None:
    with serving(deployment):
        send("purged")
        do(*commands(BROKER_DATA, "The disk is full"))
        send("kept")
        do(*commands("runbooks/queues", "Change a queue's size limit or time to live"))
        do(*commands("runbooks/queues", "Why is my queue stuck?"))
        assert receive() == "kept"


def test_the_causes_of_a_stuck_queue_are_in_the_brokers_words() -> None:
    page = pages.section("runbooks/queues", "Why is my queue stuck?")
    causes = re.findall(r"^\| (.*?) \|", page, re.MULTILINE)[2:]
    source = "".join(path.read_text() for path in (ROOT / "src/ciphermq/server").rglob("*.py"))
    assert causes
    assert [cause for cause in causes if f'"{cause}' not in source] == []


def test_the_runbook_shows_and_redrives_dead_letters(
    deployment: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    listing, redrive_all, show, peek, redrive, drop, purge = commands(
        "runbooks/queues", "Dead letters"
    )
    with serving(deployment):
        first, second, _ = send("tea", "milk", "sugar")
        with sync.connect(identity="billing") as billing, billing.receiver(limit=3) as messages:
            for message in messages:
                message.reject()
        do(listing, peek)
        assert "milk" not in capsys.readouterr().out
        do(show)
        assert "milk" in capsys.readouterr().out
        do(re.sub(r"\S+$", first, drop), re.sub(r"\S+$", second, redrive))
        assert receive() == "milk"
        do(redrive_all, purge)
        assert receive() == "sugar"


def test_the_runbook_recovers_from_expired_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment = enter(make_deployment(tmp_path, at_ms=now_ms() - 500 * DAY_MS), monkeypatch)
    deployment.add("billing", at_ms=now_ms() - 500 * DAY_MS)
    *_, renew_broker, renew_crl = commands("security/certificates", "Renew certificates by hand")
    do(renew_broker, renew_crl)
    deployment.add("orders")
    with serving(deployment):
        with pytest.raises(CipherMQError, match="identity renew billing"):
            send("refused")
        do(*commands("runbooks/certificates", "If you renew by hand"))
        send("back")
        assert receive() == "back"
    Path("billing.signed").unlink()
    do(*commands("security/certificates", "Renew certificates by hand"))


def test_a_revoked_client_comes_back_with_a_new_key(deployment: Deployment) -> None:
    with serving(deployment):
        send("waited")
    do(
        commands(IDENTITIES, "Revoke a client")[0],
        commands("runbooks/keys", "On one server")[0].partition(" --passphrase-file")[0],
    )
    (trust,) = commands(IDENTITIES, "Confirm the key at each sender")
    with serving(deployment):
        assert receive() == "waited"
        with pytest.raises(CertificateKeyChanged) as refusal:
            send("refused")
        fingerprint = str(refusal.value).partition("--fingerprint ")[2]
        do(re.sub(r"\w+…", fingerprint, trust))
        send("trusted")
        assert receive() == "trusted"
