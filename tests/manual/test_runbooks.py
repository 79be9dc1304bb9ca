"""Each runbook runs as written, on a production set-up whose certificates were renewed once.

The runbooks for a client's stolen or lost key are in the suite of `support.key_changes`.
"""

from __future__ import annotations

import shlex
import shutil
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from machines import SET_UP, Machines, machines

from ciphermq import Identity, Service, deployment, sync
from ciphermq._common import clock
from ciphermq._common.limits import DAY
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki.authority import CaDirectory
from ciphermq.errors import (
    CertificateError,
    KeyRecordError,
    TransportError,
    UntrustedSender,
)
from ciphermq.identity import files
from support.user import runbooks
from support.user.runbooks import running
from support.waiting import TIMEOUT, until

__all__ = ["machines"]

pytestmark = [pytest.mark.slow, pytest.mark.extended]

TIMER = "ciphermq ca renew --passphrase-file ca.passphrase"
BACK_UP = "ssh queue.example.org ciphermq backup /etc/ciphermq/server /var/backups/broker"


class Production:
    """Runs the pages' commands, and the programs of `shop` and `billing`."""

    def __init__(self, machines: Machines, capsys: pytest.CaptureFixture[str]) -> None:
        self.machines, self.root, self._capsys = machines, machines.root, capsys
        self._fingerprint = ""

    def follow(self, page: str, heading: str, *, without: str | None = None) -> str:
        """Run a procedure, except for the section `without`, and return its warnings."""
        return "".join(map(self.do, runbooks.commands(page, heading, without=without)))

    def do(self, command: str) -> str:
        command = command.replace("/var/backups", f"{self.root}/backups").replace("ssh -t", "ssh")
        command = command.replace("/etc/ciphermq", f"{self.root}/etc")
        self._capsys.readouterr()
        match shlex.split(command.replace("FINGERPRINT", self._fingerprint)):
            case ["ssh", _, *words] if "service" not in words:
                with chdir(self.root / "app"), pytest.MonkeyPatch.context() as patch:
                    if "=" in words[0]:
                        patch.setenv(*words.pop(0).split("="))
                    return self.do(shlex.join(words))
            case ["rsync", *words]:
                *sources, target = [self._path(one) for one in words if not one.startswith("-")]
                for source in sources:
                    copy = shutil.copytree if source.is_dir() else shutil.copy
                    moves = "--remove-source-files" in words
                    (shutil.move if moves else copy)(source, target / source.name)
            case ["mv", source, target]:
                shutil.move(source, target)
            case ["rm", "-rf", path]:
                shutil.rmtree(path)
            case words:
                self.machines.do(shlex.join(words))
        said = self._capsys.readouterr()
        self._fingerprint = runbooks.fingerprint_in(said.out) or self._fingerprint
        return said.err

    def _path(self, word: str) -> Path:
        return self.root / "app" / word.partition(":")[2] if ":" in word else Path(word)

    @contextmanager
    def client(self, name: str) -> Iterator[sync.Client]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("CIPHERMQ_STATE_HOME", str(self.root / "app" / name / "state"))
            with sync.connect(identity=self.root / "app" / name / "identity") as client:
                client.register_key()
                yield client

    def start(self, *names: str) -> None:
        for name in names:
            with self.client(name):
                pass

    def send(self, text: str, sender: str = "shop", to: str = "billing") -> None:
        with self.client(sender) as client:
            client.sender(to).send(text)

    def receive(self, count: int, name: str = "billing") -> list[str]:
        with self.client(name) as client, client.receiver(limit=count) as got:
            return [message.text for message in got]

    def steal(self, name: str) -> None:
        shutil.copytree(self.root / "app" / name, self.root / "app/thief")

    def check_refused(self, name: str) -> None:
        with pytest.raises((TransportError, CertificateError), match="revoked"):
            self.start(name)

    def lose_broker(self) -> None:
        self.machines.processes[-1].kill()
        shutil.move(self.root / "etc/server", self.root / "lost")
        (self.root / "units/ciphermq.service").unlink()


@contextmanager
def earlier(seconds: int) -> Iterator[None]:
    source = SimpleNamespace(**vars(time))
    source.time_ns = lambda: time.time_ns() - seconds * 10**9
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clock, "source", source)
        yield


@pytest.fixture
def production(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Production:
    """One order waits for `billing`. The CA's backup is from before the renewals."""
    monkeypatch.setitem(deployment.make.__kwdefaults__, "cost", CHEAP)
    made = Production(machines, capsys)
    with earlier(21 * DAY):
        for command in [*SET_UP[:-1], *(one.replace("billing", "shop") for one in SET_UP[-3:-1])]:
            made.do(command)
    with earlier(60):
        made.do(TIMER)
    shutil.copytree("ciphermq", made.root / "backups/ciphermq")
    made.start("shop", "billing")
    with earlier(30):
        made.do(TIMER)
    made.start("billing")
    made.send("waiting")
    assert len(list(made.root.glob("app/*/state/*/cert.pem"))) == 2
    return made


def test_the_runbook_revokes_a_stolen_broker_and_keeps_its_messages(production: Production) -> None:
    production.do(BACK_UP)
    production.lose_broker()
    production.follow("runbooks/keys", "A stolen broker")
    production.send("later")
    assert production.receive(2) == ["waiting", "later"]
    key = files.read_certificate(production.root / "lost", "server.crt").public_key()
    issued = [each.certificate for each in CaDirectory(Path("ciphermq/ca")).issued()]
    stolen = {each.serial_number for each in issued if each.public_key() == key}
    with production.client("shop") as shop:
        assert stolen == shop.identity.verifier.revocation_lists[0].serials != set()


def replace_the_stolen_ca(production: Production) -> None:
    """Stop the broker, give the CA a clean machine, and follow the runbook."""
    production.machines.processes[-1].kill()
    shutil.move("ciphermq", production.root / "stolen")
    shutil.move("ca.passphrase", production.root / "stolen.passphrase")
    for unit in production.root.glob("units/ciphermq-renewal.*"):
        unit.unlink()
    Path("ca.passphrase").write_text("another long random line\n")
    production.follow("runbooks/keys", "A stolen CA")


def test_certificates_of_a_stolen_ca_are_refused_after_the_runbook(production: Production) -> None:
    with production.client("billing") as billing:
        former_verifier = billing.identity.verifier
    replace_the_stolen_ca(production)
    production.start("billing")
    production.send("later")
    assert production.receive(1) == ["later"]
    assert "warning" not in production.do(TIMER)

    stolen = production.root / "stolen"
    thief = stolen / "identities/shop"
    shutil.rmtree(thief)
    with_stolen_ca = f"--home {stolen} --passphrase-file {stolen}.passphrase"
    production.do(f"ciphermq identity add shop --replace {with_stolen_ca}")
    chain = [files.read_certificate(thief, "cert.pem").public_bytes(Encoding.DER)]
    now_ms = time.time_ns() // 10**6
    former_verifier.check_signer(chain, now_ms, now_ms)
    with production.client("billing") as billing:
        identity = billing.identity

    # A hostile broker could deliver the thief's batches and key records.
    with pytest.raises(UntrustedSender):
        identity.verifier.check_signer(chain, now_ms, now_ms)

    # The thief trusts the new CA, so that only the broker can refuse the connection.
    context = ssl.create_default_context(cafile="ciphermq/ca/ca.crt")
    context.load_cert_chain(thief / "cert.pem", thief / "key.pem")
    with (
        socket.create_connection(("localhost", urlsplit(identity.url).port), TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as connection,
        pytest.raises(ssl.SSLError, match=r"UNKNOWN_CA|DECRYPT_ERROR"),
    ):
        connection.recv(1)

    impostor = production.machines.start(["server", "--config", f"{stolen}/server/config.toml"])
    impostor.wait_for("ciphermq ready on", TIMEOUT)
    with (
        pytest.raises(TransportError, match="certificate"),
        sync.connect(Identity.load(thief).url, identity=identity),
    ):
        pass


def test_services_keep_their_databases_when_a_stolen_ca_is_replaced(
    production: Production, capsys: pytest.CaptureFixture[str]
) -> None:
    handled: list[str] = []

    def service(name: str) -> Service:
        with production.client(name) as client:
            made = Service(name, database=production.root / f"{name}.db", identity=client.identity)

        @made.handler(senders=["shop"])
        def note(text: str, db: object) -> None:
            handled.append(text)

        return made

    def send(shop: Service, text: str) -> str:
        with shop.transaction() as db:
            return shop.send(db, text, to="billing", key="one account")

    def deliver(text: str) -> Service:
        shop = service("shop")
        with running(service("billing")), running(shop):
            sent = send(shop, text)
            until(lambda: shop.state(sent).status == "done")
        return shop

    stranded = send(deliver("before"), "stranded")
    replace_the_stolen_ca(production)
    cancel, listing = (
        step.replace("DATABASE", f"{production.root}/shop.db")
        for step in runbooks.steps("runbooks/keys", "Start the services again")
    )
    production.do(f"ssh shop CIPHERMQ_STATE_HOME=shop/state {cancel} --identity shop/identity -y")
    production.machines.do(listing)
    assert stranded in capsys.readouterr().out
    deliver("after")
    assert handled == ["waiting", "before", "after"]


@pytest.mark.parametrize("has_backup", [True, False])
def test_the_runbook_recovers_from_the_loss_of_the_brokers_disk(
    production: Production, has_backup: bool
) -> None:
    production.do(BACK_UP)
    production.do("ciphermq identity add eve --passphrase-file ca.passphrase")
    eve = production.root / "app/eve"
    production.do(f"ciphermq identity mount eve {eve}/identity --state {eve}/state")
    production.do("ciphermq ca revoke eve --passphrase-file ca.passphrase")
    production.lose_broker()
    production.follow("runbooks/broker-data", "With a backup" if has_backup else "Without a backup")
    production.check_refused("eve")
    production.start("billing")
    production.send("later")
    expected = ["waiting", "later"] if has_backup else ["later"]
    assert production.receive(len(expected)) == expected


def test_the_runbook_restores_the_ca_and_keeps_its_revocations(production: Production) -> None:
    production.send("kept", "billing")
    shutil.rmtree("ciphermq")
    for unit in production.root.glob("units/ciphermq-renewal.*"):
        unit.unlink()
    warnings = production.follow("runbooks/certificates", "Restore the CA from a backup")
    assert "renewals of shop" in warnings
    assert "identity renew billing" in warnings
    production.check_refused("shop")
    assert production.receive(1) == ["kept"]
    assert "warning" not in production.do(TIMER)


def test_a_retired_service_is_locked_out_and_gets_no_messages(production: Production) -> None:
    with pytest.raises(AssertionError, match="queues delete"):
        production.follow("security/identities", "Retire a service")
    assert production.receive(1) == ["waiting"]
    production.steal("billing")
    production.follow("security/identities", "Retire a service")
    production.check_refused("thief")
    with pytest.raises(KeyRecordError):
        production.send("too late")
    assert CaDirectory(Path("ciphermq/ca")).enrolment.clients == ("shop",)


def test_a_new_deployment_shows_no_warning(machines: Machines, capsys) -> None:
    production = Production(machines, capsys)
    for command in SET_UP[:-1]:
        production.do(command)
    production.start("billing")
    for command in (TIMER, "ciphermq status", "ciphermq ca status", "ciphermq identity list"):
        assert production.do(command) == ""
    assert " warning " not in (machines.root / "0.log").read_text()
