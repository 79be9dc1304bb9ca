"""The simulation's two kinds of TLS accept and refuse what OpenSSL does, with the same errors."""

from __future__ import annotations

import shutil
import ssl
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import NamedTuple

import pytest

from ciphermq._common.limits import DAY
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.errors import CertificateError
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.server.certificates import tls_state
from ciphermq.server.settings import load_server_settings
from ciphermq.transport import tls, tls_errors
from ciphermq.transport.tls_pump import RECORD, TlsPump
from simulation.runtime.tls import simulated_tls
from support.queues.deployment import Deployment, make_deployment, now_ms

pytestmark = pytest.mark.extended

DAY_MS = DAY * 1000
MESSAGE = bytes(range(256)) * (RECORD // 100)


class Ends(NamedTuple):
    """What two ends connect with."""

    deployment: Deployment
    client: str = "alice"
    server_name: str = "localhost"
    on_the_way: Callable[[bytes], bytes] = bytes


def sound(made: Deployment) -> Ends:
    return Ends(made)


def revoked_client(made: Deployment) -> Ends:
    made.revoke("alice")
    return Ends(made)


def revoked_server(made: Deployment) -> Ends:
    serials = [each.certificate.serial_number for each in made.authority.issued()]
    made.authority.issue_crl(now_ms=now_ms(), revoke=serials)
    shutil.copy(made.ca_dir / REVOCATION_LIST, made.identity("alice"))
    return Ends(made)


def expired_client(made: Deployment) -> Ends:
    made.add("bob", lifetime=-60)
    return Ends(made, "bob")


def future_client(made: Deployment) -> Ends:
    made.add("bob", at_ms=now_ms() + DAY_MS)
    shutil.copy(made.identity("alice") / REVOCATION_LIST, made.identity("bob"))
    return Ends(made, "bob")


def expired_crl_of_the_client(made: Deployment) -> Ends:
    made.issue_short_list(now_ms() - 40 * DAY_MS)
    shutil.copy(made.ca_dir / REVOCATION_LIST, made.identity("alice"))
    return Ends(made)


def future_crl_of_the_server(made: Deployment) -> Ends:
    made.issue_short_list(now_ms() + DAY_MS)
    shutil.copy(made.ca_dir / REVOCATION_LIST, made.server_dir)
    return Ends(made)


def crl_of_another_ca(made: Deployment) -> Ends:
    other = make_deployment(made.home / "other")
    shutil.copy(other.ca_dir / REVOCATION_LIST, made.identity("alice"))
    return Ends(made)


def client_of_another_ca(made: Deployment) -> Ends:
    other = make_deployment(made.home / "other", ["alice"])
    for name in ("cert.pem", "key.pem"):
        shutil.copy(other.identity("alice") / name, made.identity("alice"))
    return Ends(made)


def server_as_a_client(made: Deployment) -> Ends:
    files = load_server_settings(made.config).tls
    shutil.copy(files.cert_path, made.identity("alice") / "cert.pem")
    shutil.copy(files.key_path, made.identity("alice") / "key.pem")
    return Ends(made)


def another_name(made: Deployment) -> Ends:
    return Ends(made, server_name="elsewhere.example")


def changed_record(made: Deployment) -> Ends:
    return Ends(made, on_the_way=lambda data: data[:99] + bytes([data[99] ^ 1]) + data[100:])


def pumps(ends: Ends) -> tuple[TlsPump, TlsPump]:
    files = load_server_settings(ends.deployment.config).tls
    own = ends.deployment.identity(ends.client)
    context = tls.client_context(
        certificate=own / "cert.pem",
        key=own / "key.pem",
        authority=files.ca_cert_path,
        revocations=own / REVOCATION_LIST,
    )
    client = TlsPump(context, server_name=ends.server_name)
    return client, TlsPump(tls_state.make_context(files, files.crl_path, tls_1_2=False))


def outcome(ends: Ends, kind: AbstractContextManager[None]) -> list[object]:
    """What each end knows after the client has tried to send a message and to close."""
    with kind:
        client, server = pumps(ends)
    errors: dict[TlsPump, str] = {}
    buffer, received, wire = memoryview(bytearray(1000)), bytearray(), 0
    for turn, (end, peer) in enumerate([(client, server), (server, client)] * 4):
        try:
            if end not in errors and (end.established or end.handshake()):
                while size := end.fill(buffer):
                    received += buffer[:size]
                if turn == 4:
                    end.write(MESSAGE)
                    peer.receive(ends.on_the_way(records := end.outgoing()))
                    wire = len(records)
                    end.end()
        except ssl.SSLError as error:
            # OpenSSL's own words follow the colon in the message about a wrong name.
            errors[end] = str(tls_errors.explain(error, Role.SERVER, "")).split("name:")[0]
            # Newer versions of OpenSSL have other words for a damaged record.
            errors[end] = errors[end].replace(
                "record layer failure", "decryption failed or bad record mac"
            )
        peer.receive(end.outgoing())
    if errors:
        return [errors.get(client), errors.get(server), received]
    known = [(end.version, end.protocol, end.peer_certificate) for end in (client, server)]
    return [None, None, received, wire, server.ended, known]


@pytest.mark.parametrize(
    "case",
    [
        *(sound, revoked_client, revoked_server, expired_client, future_client),
        *(expired_crl_of_the_client, future_crl_of_the_server, crl_of_another_ca),
        *(client_of_another_ca, server_as_a_client, another_name, changed_record),
    ],
)
def test_both_kinds_end_as_openssl_does(case: Callable[[Deployment], Ends], tmp_path: Path) -> None:
    ends = case(make_deployment(tmp_path, ["alice"], at_ms=now_ms() - 50 * DAY_MS))
    expected = outcome(ends, nullcontext())
    assert (expected[2] == MESSAGE) == (case is sound) == (expected[:2] == [None, None])
    assert outcome(ends, simulated_tls(real=False)) == expected
    assert outcome(ends, simulated_tls(real=True)) == expected


def test_the_stand_in_refuses_the_key_of_another_certificate(tmp_path: Path) -> None:
    made = make_deployment(tmp_path, ["alice", "bob"])
    with simulated_tls(real=False):
        pumps(Ends(made))
        shutil.copy(made.identity("bob") / "key.pem", made.identity("alice"))
        with pytest.raises(CertificateError):
            pumps(Ends(made))
