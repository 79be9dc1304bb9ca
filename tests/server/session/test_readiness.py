"""A broker that refuses every client is not ready, and says why."""

from __future__ import annotations

import asyncio
import errno
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.server.certificates.readiness import why_tls_refuses_all
from ciphermq.server.certificates.tls_state import TlsState, load
from ciphermq.server.settings import TlsSection
from ciphermq.server.settings.values import Address
from ciphermq.transport.tls import client_context
from ciphermq.transport.tls_pump import TlsPump
from support.queues.deployment import make_deployment
from support.queues.server_rig import Rig, http_client, now_ms
from support.security.certificates import Certificates

ANYWHERE = {"address": Address("127.0.0.1", 0)}


async def readiness(rig: Rig) -> str:
    """The reason why it is not ready, or "ok"; the status and the metric must agree with it."""
    port = rig.broker.server.web.where[1]
    async with http_client(port) as client:
        answer, metrics = await client.get("/health/ready"), await client.get("/metrics")
        assert (await client.get("/health/live")).status_code == 200
    ready = answer.text == "ok\n"
    assert answer.status_code == (200 if ready else 503)
    assert f"\nciphermq_ready {float(ready)}\n" in metrics.text
    return answer.text.strip()


async def test_readiness_follows_the_clock(start: Callable) -> None:
    rig: Rig = await start(http=ANYWHERE)
    for days, wanted in (
        (364, "ok"),
        (366, "ciphermq ca server"),
        (4000, "ciphermq init"),
        (-30, "clock"),
        (0, "ok"),
    ):
        rig.broker.clock_ahead_ms = days * DAY_MS
        assert wanted in await readiness(rig)


async def test_the_broker_is_not_ready_while_clients_have_all_connections(start: Callable) -> None:
    rig: Rig = await start(http=ANYWHERE, server={"max_connections": 1})
    alice = await rig.client("alice")
    assert "server.max_connections" in await readiness(rig)
    await alice.leave()
    await rig.broker.until(lambda broker: not broker.server.acceptor.connections)
    _, silent = await asyncio.open_connection("127.0.0.1", rig.broker.port)
    await rig.broker.until(lambda broker: broker.server.acceptor.connections == 1)
    assert await readiness(rig) == "ok", "a silent peer is displaced by the next client"
    silent.close()


async def test_the_broker_is_not_ready_while_it_has_no_descriptors(
    start: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.transport.listener._ACCEPT_PAUSE", 600)
    rig: Rig = await start(http=ANYWHERE)
    rig.broker.server.listener._pause(OSError(errno.EMFILE, "Too many open files"))
    assert "ulimit" in await readiness(rig)
    rig.broker.server.listener._try_again()
    assert await readiness(rig) == "ok"


def state_of(own: Certificates, *others: Path, lists: bool = True) -> TlsState:
    """The broker of `own`, which also trusts the CAs in the directories `others`."""
    directories = [*others, own.authority.path]
    for name, sources in (("ca.crt", directories), ("crl.pem", directories if lists else others)):
        (own.directory / name).write_bytes(b"".join((each / name).read_bytes() for each in sources))
    files = TlsSection(
        cert_path=own.path("server", "crt"),
        key_path=own.path("server", "key"),
        ca_cert_path=own.directory / "ca.crt",
        crl_path=own.directory / "crl.pem",
        allow_authority_key=True,
    )
    return load(files)


def connects(state: TlsState, own: Certificates, crl: Path | None = None) -> bool:
    """Whether OpenSSL completes a handshake of alice with the broker."""
    context = client_context(
        certificate=own.path("alice", "crt"),
        key=own.path("alice", "key"),
        authority=own.authority.path / "ca.crt",
        revocations=crl,
    )
    client, server = TlsPump(context, server_name="localhost"), TlsPump(state.context)
    try:
        for _ in range(2):
            for one, other in ((client, server), (server, client)):
                one.handshake()
                other.receive(one.outgoing())
    except ssl.SSLError:
        return False
    return server.established


@pytest.mark.parametrize(
    ("spoil", "wanted"),
    [
        (lambda own: None, None),
        (lambda own: own.issue("server", server=True, days=(-9, -1)), "ciphermq ca server"),
        (lambda own: own.issue("server", server=True, days=(1, 9)), "clock"),
        (lambda own: own.renew_crl(at_ms=now_ms() - 31 * DAY_MS), "ca crl"),
        (lambda own: own.renew_crl(at_ms=now_ms() + DAY_MS), "clock"),
    ],
    ids=["sound", "expired", "not yet valid", "CRL expired", "CRL not yet valid"],
)
def test_readiness_agrees_with_whether_openssl_accepts_a_client(
    certificates: Certificates, spoil: Callable[[Certificates], None], wanted: str | None
) -> None:
    spoil(certificates)
    state = state_of(certificates)
    why = why_tls_refuses_all(state, now_ms())
    assert connects(state, certificates) is (why is None) is (wanted is None)
    assert wanted is None or wanted in why


def test_a_revoked_broker_is_not_ready(certificates: Certificates) -> None:
    certificates.issue("server", server=True)
    certificates.revoke_last()
    state = state_of(certificates)
    assert not connects(state, certificates, certificates.directory / "crl.pem")
    assert "revoked" in why_tls_refuses_all(state, now_ms())


def test_a_fault_of_one_of_two_cas_leaves_the_broker_ready(
    certificates: Certificates, tmp_path: Path
) -> None:
    expired = make_deployment(tmp_path, at_ms=now_ms() - 4000 * DAY_MS).ca_dir
    state = state_of(certificates, expired)
    assert connects(state, certificates)
    assert why_tls_refuses_all(state, now_ms()) is None
    without_crl = state_of(certificates, expired, lists=False)
    assert not connects(without_crl, certificates)
    assert why_tls_refuses_all(without_crl, now_ms()) is not None
