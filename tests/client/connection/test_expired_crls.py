"""A client that comes back after its CRL has expired."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest
from cryptography import x509

from ciphermq import connect
from ciphermq.client.connection import expired_crl
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import HostUnknown, InternalError, ResourceLimit, TlsFailed, Unavailable
from ciphermq.identity import enrol, files
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.acceptor import ConnectionAcceptor
from ciphermq.transport.tls_errors import explain
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, now_ms
from support.security.odd_certificates import DAY_MS

pytestmark = pytest.mark.extended


@pytest.fixture
def deployment(deployment: Deployment) -> Deployment:
    """Alice's CRL has expired; the broker will have the next one."""
    deployment.issue_short_list(now_ms() - 60 * DAY_MS)
    enrol.install_crl(deployment.identity("alice"), deployment.authority.revocation_list())
    deployment.revoke("bob")
    return deployment


def crl_number_of(path: Path) -> int:
    """The number of the CRL that is in the identity's directory."""
    (der,) = files.read_crls(path)
    crl = x509.load_der_x509_crl(der)
    return crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number


async def test_the_client_fetches_the_new_crl_and_checks_the_broker_by_it(
    deployment: Deployment, broker: Broker
) -> None:
    path = deployment.identity("alice")
    assert crl_number_of(path) == 2
    async with connect(broker.url, identity=deployment.load("alice")) as alice:
        await alice.register_key()
    assert crl_number_of(path) == 3


async def test_a_broker_whose_certificate_was_revoked_meanwhile_gains_nothing(
    deployment: Deployment,
) -> None:
    """The client only asks for a CRL, and gets the expired one or the one that revokes the
    broker."""
    async with running_broker(deployment) as stolen:
        server = next(item for item in deployment.authority.issued() if not item.is_client)
        serial = server.certificate.serial_number
        newest = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[serial])
        # If the broker sends the expired CRL, the client has no valid CRL and refuses the broker.
        (ended,) = files.read_crls(deployment.identity("alice"))
        verifier = stolen.server.context.keys._verifier()
        old = RevocationList(ended, verifier.authorities)
        verifier._crls, verifier.revocation_lists = {old.issuer: old}, (old,)
        with pytest.raises(TlsFailed, match="expired"):
            await connect(stolen.url, identity=deployment.load("alice"))
        # If the broker sends the newest CRL, the client finds that the broker is revoked.
        verifier.use(newest)
        with pytest.raises(TlsFailed, match="revoked"):
            await connect(stolen.url, identity=deployment.load("alice"))
        await asyncio.sleep(0)
        assert not stolen.server.context.sessions


@pytest.mark.parametrize("kind", [Unavailable, ResourceLimit, InternalError])
async def test_a_temporary_error_is_not_reported_as_the_crls_expiry(
    kind, deployment, broker, monkeypatch
):
    def refuse(*_):
        raise kind("not now")

    monkeypatch.setattr(ConnectionAcceptor, "_start_of", refuse)
    with pytest.raises(kind):
        await connect(broker.url, identity=deployment.load("alice"))


async def test_an_older_crl_is_refused(deployment: Deployment) -> None:
    alice = deployment.load("alice")
    alice.check(now_ms())
    old = (deployment.server_dir / REVOCATION_LIST).read_bytes()
    deployment.issue_short_list(now_ms() - 50 * DAY_MS)
    enrol.install_crl(alice.path, deployment.authority.revocation_list())
    (deployment.server_dir / REVOCATION_LIST).write_bytes(old)
    async with running_broker(deployment) as broker:
        with pytest.raises(TlsFailed, match="expired"):
            await connect(broker.url, identity=deployment.load("alice"))
    assert crl_number_of(alice.path) == 4


async def test_a_revoked_client_is_told_not_to_wait(deployment, broker):
    """This broker has no self-renewal, so it refuses with a TLS alert."""
    expired = (deployment.identity("alice") / "crl.pem").read_bytes()
    (deployment.identity("bob") / "crl.pem").write_bytes(expired)
    with pytest.raises(TlsFailed, match="revoked") as raised:
        await connect(broker.url, identity=deployment.load("bob"))
    assert not raised.value.temporary


@pytest.mark.parametrize(
    ("alert", "temporary"),
    [("CERTIFICATE_EXPIRED", True), ("UNKNOWN_CA", False), ("ACCESS_DENIED", False), (None, True)],
)
async def test_only_a_refusal_ends_the_wait_for_a_crl(
    alert, temporary, deployment, broker, monkeypatch
):
    """The request for a CRL meets an alert, or another server that has no DNS name yet."""

    def fail(*_, **__):
        error = ssl.SSLError()
        error.reason = f"TLSV1_ALERT_{alert}"
        raise explain(error, Role.SERVER, "here") if alert else HostUnknown("no address")

    monkeypatch.setattr(expired_crl, "short_connection", fail)
    with pytest.raises(TlsFailed, match="could not be replaced") as raised:
        await connect(broker.url, identity=deployment.load("alice"))
    assert raised.value.temporary is temporary
