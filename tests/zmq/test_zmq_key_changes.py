"""ZeroMQ clients, and a service that keeps their mailboxes, through each change of keys."""

from __future__ import annotations

import shutil
import threading
from collections import defaultdict
from contextlib import suppress
from typing import Any

import pytest

from ciphermq.crypto.pki.names import format_serial
from ciphermq.errors import ConnectionLost, TlsFailed, UsageError
from ciphermq.identity import files
from ciphermq.zmq import TlsReq, TlsRouter, client_context, server_context
from support.key_changes.conformance import KeyChangeConformance
from support.key_changes.holder import CLIENTS
from support.key_changes.machines import CA, Machines
from support.key_changes.without_broker import WithoutBroker, copy_whole
from support.user import pages
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PAGE = "extensions/zeromq"


class ZmqProgram:
    """A client that asks again after it has lost its session, as the page's client does."""

    def __init__(self, tls: Any, address: str) -> None:
        self._handled: list[str] = []
        self.socket = TlsReq(tls, server_name="localhost")
        self.socket.connect(address)

    def _ask(self, *request: bytes) -> list[bytes]:
        with suppress(ConnectionLost):
            self.socket.send_multipart(request, timeout=TIMEOUT)
            return self.socket.recv_multipart(timeout=TIMEOUT)
        self.socket.send_multipart(request, timeout=TIMEOUT)
        return self.socket.recv_multipart(timeout=TIMEOUT)

    def send(self, to: str, text: str) -> None:
        self._ask(b"leave", to.encode(), text.encode())

    def handled(self) -> list[str]:
        _, *texts = self._ask(b"fetch")
        self._handled += [text.decode() for text in texts]
        return self._handled

    def stop(self) -> None:
        self.socket.close(0)


class ZmqHolder(WithoutBroker):
    deployment = "for ZeroMQ"
    encrypts_messages = False

    @classmethod
    def renew_files(cls, machines: Machines) -> None:
        for command in pages.commands(PAGE, "In production"):
            if "'s machine" not in command:
                machines.do(command.replace("alice bob", " ".join(CLIENTS)))
                continue
            for name in CLIENTS:
                shutil.copy(machines.root / CA / f"signed/{name}.signed", machines.root / name)
                machines.do(command.replace("alice", name))
        cls.copy_crl(machines)

    @staticmethod
    def copy_crl(machines: Machines) -> None:
        for identity in machines.root.glob("*/ciphermq/identities/*"):
            if identity.parents[2].name in CLIENTS:
                copy_whole(machines.root / CA / "ciphermq/ca/crl.pem", identity)

    def open(self) -> None:
        super().open()
        # A context checks its files when a session begins, and so needs no time to catch up.
        self.patch.setattr("ciphermq._common.limits.TRUST_POLL", 0.0)
        self._mailboxes: dict[str, list[bytes]] = defaultdict(list)
        self._paused: set[str] = set()
        self._server = self.machines.root / CA / "ciphermq/server"
        tls = server_context(
            certificate=self._server / "server.crt",
            key=self._server / "server.key",
            authority=self._server / "ca.crt",
            revocations=self._server / "crl.pem",
        )
        self._router = TlsRouter(tls)
        port = self._router.socket.bind_to_random_port("tcp://127.0.0.1")
        self._address = f"tcp://127.0.0.1:{port}"
        serving = threading.Thread(target=self._serve)
        serving.start()
        self.stack.callback(serving.join)
        self.stack.callback(self._router.close, 0)

    def _serve(self) -> None:
        with suppress(UsageError):  # the router is closed
            while True:
                peer, (verb, *message) = self._router.recv_multipart()
                answer = [b"ok"]
                if verb == b"leave":
                    self._mailboxes[message[0].decode()].append(message[1])
                elif peer.client not in self._paused:
                    answer += self._mailboxes.pop(peer.client, [])
                with suppress(ConnectionLost):
                    self._router.send_multipart(peer, answer)

    def launch(self, name: str, machine: str) -> ZmqProgram:
        return ZmqProgram(client_context(identity=self.identity_path(name, machine)), self._address)

    def pause(self, name: str) -> None:
        self._paused.add(name)

    def resume(self, name: str) -> None:
        self._paused.remove(name)

    def refusals(self, name: str) -> set[str]:
        return set()

    def check_locked_out(self, name: str, machine: str) -> None:
        program = self.launch(name, machine)
        self.stack.callback(program.stop)
        with pytest.raises(TlsFailed, match="revoked"):
            program.send("shop", "locked out")

    def renew(self) -> None:
        """Check that the sessions stay open, and revoke the service's old certificate too."""
        old = files.read_certificate(self._server, "server.crt").serial_number
        super().renew()
        for program in self.programs.values():
            program.handled()
            assert program.socket.sessions == 1
        self.machines.do(f"ciphermq ca revoke {format_serial(old)} --reason superseded")

    def revoke_old_certificates(self) -> None:
        """End all sessions afterwards, so that each side must present its certificate again."""
        super().revoke_old_certificates()
        for peer in self._router.peers:
            self._router.end(peer, "a new session is due")

    def revoke(self, name: str) -> None:
        """A copy of the identity has an open session, which the router ends."""
        thief = self.launch(name, "copy")
        self.stack.callback(thief.stop)
        thief.handled()
        super().revoke(name)
        until(lambda: all(peer.client != name for peer in self._router.peers))
        with pytest.raises(TlsFailed, match="revoked"):
            thief.handled()


class TestZeroMqKeyChanges(KeyChangeConformance):
    kind = ZmqHolder
