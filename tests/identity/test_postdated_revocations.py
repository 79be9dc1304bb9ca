"""The revocations of a CRL that is dated in the future count wherever CRLs are passed on."""

from __future__ import annotations

import asyncio
import shutil
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq.cli.broker import archive
from ciphermq.crypto.pki import crl_file
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import CertificateError
from ciphermq.identity import bundle, enrol, files
from ciphermq.identity.identity import Identity
from ciphermq.server.settings import load_server_settings
from ciphermq.transport import tls_errors
from support.queues.broker import running_broker
from support.queues.deployment import Deployment, now_ms
from support.security.self_renewal import ago, certificate_of, enrolled_deployment, taking_crls

pytestmark = pytest.mark.extended


@pytest.fixture
def made(tmp_path: Path) -> Deployment:
    return enrolled_deployment(tmp_path, ["alice", "bob", "eve"], days_ago=1)


def revoking(made: Deployment, name: str) -> RevocationList:
    serial = certificate_of(made, name).serial_number
    return made.authority.issue_crl(now_ms=ago(-2), revoke=[serial])


def assert_only_revocations_count(made: Deployment, verifier: ChainVerifier) -> None:
    verifier.revocation_lists[0].check_current(now_ms())
    with pytest.raises(CertificateError, match="revoked"):
        verifier.check_not_revoked(certificate_of(made, "eve"))


async def test_postdated_revocations_outlast_a_brokers_restart(made: Deployment) -> None:
    made.load("alice").install_crl(revoking(made, "eve").der)
    async with running_broker(made, on=taking_crls()) as broker:
        async with connect(broker.url, identity=made.load("alice")) as alice:
            await alice.register_key()
        await broker.restart()
        assert_only_revocations_count(made, broker.server._tls.verifier())


async def test_a_backup_has_the_postdated_revocations_that_were_forwarded(
    made: Deployment, tmp_path: Path
) -> None:
    made.load("alice").install_crl(revoking(made, "eve").der)
    async with (
        running_broker(made, on=taking_crls()) as broker,
        connect(broker.url, identity=made.load("alice")) as alice,
    ):
        await alice.register_key()
    await asyncio.to_thread(archive.back_up, made.config, tmp_path / "backup")
    shutil.rmtree(made.server_dir)
    archive.restore(tmp_path / "backup", made.server_dir)
    async with running_broker(made, on=taking_crls()) as broker:
        assert_only_revocations_count(made, broker.server._tls.verifier())


@pytest.mark.parametrize("is_mounted", [False, True])
def test_an_export_has_postdated_revocations(
    made: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_mounted: bool
) -> None:
    alice = made.load("alice")
    if is_mounted:
        monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
        bundle.write_flat(alice.path, tmp_path / "mount")
        alice = Identity.load(tmp_path / "mount")
        assert alice.directory.mounted
    alice.install_crl(revoking(made, "eve").der)
    enrol.import_identity(bundle.unpack(enrol.export(alice.path)), tmp_path / "copy", now_ms())
    assert_only_revocations_count(made, Identity.load(tmp_path / "copy").verifier)


@pytest.mark.needs("amqp")
def test_a_folder_of_records_has_postdated_revocations(made: Deployment, tmp_path: Path) -> None:
    from ciphermq.amqp.records import export_records, source_of

    alice, bob = made.load("alice"), made.load("bob")
    alice.install_crl(revoking(made, "eve").der)
    export_records(alice, tmp_path / "records")
    for der in source_of(tmp_path / "records", bob).revocation_lists():
        bob.install_crl(der)
    assert_only_revocations_count(made, bob.verifier)


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname="localhost"), server.wrap_bio(up, down, True)
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert all(end.version() for end in ends)


@pytest.mark.needs("zmq")
def test_running_zeromq_contexts_apply_postdated_revocations(made: Deployment) -> None:
    from ciphermq.zmq import client_context, server_context

    tls, crl = load_server_settings(made.config).tls, made.server_dir / files.CRL
    server = server_context(
        certificate=tls.cert_path, key=tls.key_path, authority=tls.ca_cert_path, revocations=crl
    )
    alice, eve = (client_context(identity=made.identity(name)) for name in ("alice", "eve"))
    crl_file.write(crl, [revoking(made, "eve")])
    server.look()
    shake_hands(alice, server)
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked") as refusal:
        shake_hands(eve, server)
    assert "revoked" in str(tls_errors.explain(refusal.value, tls_errors.Role.CLIENT, ""))
    made.load("bob").install_crl(revoking(made, "eve").der)
    shake_hands(client_context(identity=made.identity("bob")), server)  # a new context works too
    made.load("alice").install_crl(revoking(made, "server").der)
    alice.look()
    with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
        shake_hands(alice, server)
