"""The programs of the page on ZeroMQ run as they stand, with their certificates."""

from __future__ import annotations

import ast
import contextlib
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import zmq
from ciphermq.cli.main import run
from ciphermq.crypto.keystore import passphrase
from ciphermq.crypto.keystore.passphrase import seal
from ciphermq.errors import ConnectionLost
from ciphermq.testing.processes import free_port
from ciphermq.zmq import TlsDealer, TlsReq, TlsRouter, client_context, server_context
from support.machine.silence import Nat
from support.user import pages
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PAGE = pages.DOCS / "extensions/zeromq.md"
PASSPHRASES = dict.fromkeys(
    ("CIPHERMQ_PASSPHRASE", "CIPHERMQ_IDENTITY_PASSPHRASE"), "correct horse"
)


def _seal_cheaply(phrase: bytes, secret: bytes, label: bytes, cost: object = None) -> bytes:
    return seal(phrase, secret, label, passphrase.CHEAP)


def blocks(language: str, heading: str) -> list[str]:
    """The page's code in `language` between `heading` and the next one."""
    return pages.blocks(PAGE, language, heading)


class Machine:
    """A directory in which the page's commands and programs run. Ports are free ones."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ports = {port: str(free_port()) for port in ("5555", "5556", "7444")}
        self._environment = {**os.environ, **PASSPHRASES}

    def commands(self, heading: str) -> None:
        """Run the commands under `heading` in this process."""
        (block,) = blocks("console", heading)
        for line in block.splitlines():
            name, *words = shlex.split(line.removeprefix("$ "))
            assert name == "ciphermq"
            with pytest.MonkeyPatch.context() as patch:
                patch.chdir(self.directory)
                for variable, value in PASSPHRASES.items():
                    patch.setenv(variable, value)
                # Every program opens a key, which takes half a second at the real cost.
                patch.setattr(passphrase, "seal", _seal_cheaply)
                assert run(words) == 0

    def run(self, program: str) -> str:
        """Run a program, and return its output."""
        return self._wait(self.begin(["-c", self.here(program)]))

    def here(self, program: str) -> str:
        """A program with this machine's ports."""
        return re.sub(r":(5555|5556|7444)\b", lambda found: f":{self.ports[found[1]]}", program)

    def begin(self, arguments: list[str]) -> subprocess.Popen[str]:
        """Start a Python process with these arguments."""
        return subprocess.Popen(
            [sys.executable, *arguments],
            env=self._environment,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def _listens(self, port: str) -> bool:
        with contextlib.suppress(OSError):
            socket.create_connection(("127.0.0.1", int(self.ports[port])), timeout=TIMEOUT).close()
            return True
        return False

    def _wait(self, process: subprocess.Popen[str]) -> str:
        out, err = process.communicate(timeout=TIMEOUT)
        assert (process.returncode, err) == (0, "")
        return out

    @contextmanager
    def running(self, program: str, port: str = "5555") -> Iterator[None]:
        """Run a program that listens on the page's `port`.

        It must not exit before the block ends.
        """
        process = self.begin(["-c", self.here(program)])
        try:
            deadline = time.monotonic() + TIMEOUT
            while not self._listens(port) and process.poll() is None:
                assert time.monotonic() < deadline
                time.sleep(0.05)
            yield
            assert process.poll() is None, process.communicate()[1]
        finally:
            process.kill()
            process.communicate()


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Machine:
    made = Machine(tmp_path_factory.mktemp("page"))
    made.commands("Certificates")
    return made


def misbehave(machine: Machine) -> None:
    """Act as badly behaved clients, none of which may end the service."""
    tls = client_context(
        identity=machine.directory / "bank" / "identities" / "bob", passphrase="correct horse"
    )
    address = f"tcp://127.0.0.1:{machine.ports['5555']}"
    for _ in range(3):  # it asks, and is gone
        with TlsDealer(tls, server_name="localhost") as dealer:
            dealer.connect(address)
            for _ in range(200):
                dealer.send(b"balance")
    req = TlsReq(tls, server_name="localhost")  # two requests in one, which get two answers
    req.connect(address)
    req.send(b"balance")
    req._machine.waiting.put([b"balance"])
    with contextlib.suppress(ConnectionLost):
        req.recv(timeout=TIMEOUT)
    req.close(0)


def test_the_pages_service_answers_its_client(machine: Machine) -> None:
    (service,), (client,) = blocks("python", "A service"), blocks("python", "A client")
    with machine.running(service):
        misbehave(machine)
        assert machine.run(client).endswith("1204.50 EUR\n")


def test_the_pages_threaded_service_answers_its_client(machine: Machine) -> None:
    (service,), (client,) = blocks("python", "On several threads"), blocks("python", "A client")
    with machine.running(service):
        misbehave(machine)
        assert machine.run(client).endswith("1204.50 EUR\n")


def test_the_pages_asyncio_service_answers_both_kinds_of_client(machine: Machine) -> None:
    service, client = blocks("python", "On an event loop")
    with machine.running(service):
        assert machine.run(client).endswith("1204.50 EUR\n")
        misbehave(machine)
        (blocking,) = blocks("python", "A client")
        assert machine.run(blocking).endswith("1204.50 EUR\n")


def test_a_request_passes_through_two_of_the_pages_devices(machine: Machine) -> None:
    (service,), (client,) = blocks("python", "A service"), blocks("python", "A client")
    (device,) = blocks("python", "Devices between")
    first, second = device.replace(":5556", ":7444"), device.replace(":5555", ":7444")
    with machine.running(service), machine.running(first, "7444"), machine.running(second, "5556"):
        through = client.replace('bank.connect("tcp://127.0.0.1:5555")', _connect_in(PAGE))
        assert through != client
        assert machine.run(through).endswith("1204.50 EUR\n")


def test_the_pages_device_leaves_a_dead_connection(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    port = "5556"
    with (
        zmq.Context() as context,
        context.socket(zmq.ROUTER) as service,
        contextlib.closing(Nat(service.bind_to_random_port("tcp://127.0.0.1"))) as nat,
    ):
        machine.ports["5555"] = str(nat.port)
        (device,) = blocks("python", "Devices between")
        with machine.running(device.replace("5000, 15000", "100, 300"), port):
            until(lambda: nat.connections)
            with context.socket(zmq.DEALER) as client:
                client.connect(f"tcp://127.0.0.1:{machine.ports[port]}")
                client.send(b"hello")
                assert service.poll(int(TIMEOUT * 1000))
            before = nat.connections
            nat.restart()
            until(lambda: nat.connections > before)


def _connect_in(page: Path) -> str:
    (found,) = re.findall(r"connects to the device, `(.*?)`", page.read_text())
    return str(found)


def test_the_pages_renewal_disconnects_a_revoked_client(machine: Machine, tmp_path: Path) -> None:
    """Bob is revoked while connected. The service then ends his session."""
    own = Machine(tmp_path)  # the others want Bob
    shutil.copytree(machine.directory, tmp_path, dirs_exist_ok=True)
    home = tmp_path / "bank"
    files = {name: home / "server" / file for name, file in _FILES.items()}
    bob = client_context(identity=home / "identities" / "bob", passphrase="correct horse")
    with TlsRouter(server_context(**files)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        dealer = TlsDealer(bob, server_name="localhost")
        dealer.connect(f"tcp://127.0.0.1:{port}")
        dealer.send(b"balance")
        peer, _ = router.recv(timeout=TIMEOUT)
        own.commands("Renew and revoke without a restart")
        until(lambda: not peer.alive)
        with pytest.raises(ConnectionLost):
            dealer.recv(timeout=TIMEOUT)
        dealer.close(0)


_FILES = {
    "certificate": "server.crt",
    "key": "server.key",
    "authority": "ca.crt",
    "revocations": "crl.pem",
}


def test_programs_import_what_they_use() -> None:
    text = PAGE.read_text()
    found = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    for program in found:
        tree = ast.parse(program)
        imports = [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
        imported = {alias.name for node in imports for alias in node.names}
        assert imported <= {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
