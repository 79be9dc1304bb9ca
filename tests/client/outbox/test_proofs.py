"""Whose receipts `verify_receipt` accepts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq import Identity, verify_receipt
from ciphermq.cli.main import run
from ciphermq.crypto import receipts
from ciphermq.errors import CertificateError, ReceiptInvalid, RevocationListStale, UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.receipt import SettledRange
from support.queues.deployment import Deployment, now_ms
from support.security import odd_certificates as odd

BATCH = ids.new_batch_id(1)
MESSAGE = ids.message_id(BATCH, 0)


def signed_by(identity: Identity, receiver: str) -> bytes:
    ranges = [SettledRange(BATCH, 0, 1, done=True)]
    names = {"sender": "alice", "receiver": receiver, "queue": receiver}
    return receipts.make(identity.signer, ranges=ranges, reached_ms=1, now_ms=now_ms(), **names)


@pytest.fixture
def files(deployment: Deployment) -> dict[str, Any]:
    return {"ca": deployment.ca_dir / "ca.crt", "crl": deployment.ca_dir / "crl.pem"}


@pytest.mark.parametrize("receiver", ["bob", "alice/team"])
def test_only_an_expected_signer_counts(deployment: Deployment, files: Any, receiver: str) -> None:
    receipt = signed_by(deployment.load("bob"), receiver)
    for signers in ("bob", {"carol", "bob"}):
        assert verify_receipt(receipt, MESSAGE, signers=signers, **files).signer == "bob"
    with pytest.raises(ReceiptInvalid, match="signers"):
        verify_receipt(receipt, MESSAGE, signers="bobby", **files)


def test_a_groups_receipt_needs_signers(deployment: Deployment, files: Any) -> None:
    bob = deployment.load("bob")
    assert verify_receipt(signed_by(bob, "bob"), MESSAGE, **files).receiver == "bob"
    with pytest.raises(ReceiptInvalid, match="members in `signers`"):
        verify_receipt(signed_by(bob, "alice/team"), MESSAGE, **files)


def test_a_mistaken_argument_turns_no_check_off(deployment: Deployment, files: Any) -> None:
    receipt = signed_by(deployment.load("bob"), "bob")
    mistakes = {"signers": []}, {"signers": "a/b"}, {"crl": None}, {"dedicated_issuer": "false"}
    for mistake in mistakes:
        with pytest.raises(UsageError):
            verify_receipt(receipt, MESSAGE, **files | mistake)
    with pytest.raises(CertificateError, match="dedicated_issuer"):
        verify_receipt(receipt, MESSAGE, ca=files["ca"], dedicated_issuer=True)


def test_a_dedicated_issuer_needs_no_crl(tmp_path: Path) -> None:
    issuer, key = odd.authority(name="issuer", start_ms=now_ms() - odd.DAY_MS), odd.key()
    certificate = odd.certificate(
        issuer,
        public_key=key.public_key(),
        name="bob",
        usages=[ExtendedKeyUsageOID.CLIENT_AUTH],
        uris=None,
        start_ms=now_ms() - 60_000,
        end_ms=now_ms() + 90 * odd.DAY_MS,
    )
    ca, public, private, bob = (tmp_path / name for name in ("ca.crt", "tls.crt", "tls.key", "bob"))
    ca.write_bytes(issuer.certificate.public_bytes(Encoding.PEM))
    public.write_bytes(certificate.public_bytes(Encoding.PEM))
    private.touch(0o600)
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    words = ["identity", "import", public, "--key", private, "--authority", ca, "--to", bob]
    assert run([*map(str, words), "--url", "cmq://localhost:1", "--dedicated-issuer"]) == 0
    receipt = signed_by(Identity.load(bob), "bob")
    assert verify_receipt(receipt, MESSAGE, ca=ca, signers="bob", dedicated_issuer=True).done
    with pytest.raises(RevocationListStale):  # a wrong file must not pass for "no CRL"
        verify_receipt(receipt, MESSAGE, ca=ca, crl=ca, dedicated_issuer=True)
