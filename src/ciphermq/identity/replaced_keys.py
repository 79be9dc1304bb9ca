"""What a copy of an identity does when another copy has a later certificate key."""

from __future__ import annotations

from cryptography import x509
from msgspec import structs

from ciphermq._common.clock import now_ms
from ciphermq.crypto import current_key, key_records
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.crypto.pki import names
from ciphermq.identity.identity import Identity


def later_certificate(identity: Identity, record: bytes) -> x509.Certificate | None:
    """Return the certificate that has signed `record`, if its key has replaced this copy's key.

    `record` is what the broker has under the identity's name, and need not be verified.
    """
    theirs = current_key.signer_of(record, identity.name)
    if theirs and current_key.has_replaced(
        theirs, identity.certificate, identity.verifier, now_ms()
    ):
        return theirs
    return None


def accept_for_sealing(
    identity: Identity, record: bytes, client: str, time_ms: int
) -> VerifiedRecord:
    """Do what `Identity.accept` does, but let a replaced copy seal messages to itself.

    An old worker must still send jobs and receipts to its own name. No person has confirmed the
    later key here, and a broker that has the CA's help could read what is sealed to it. So the old
    worker uses its own sealing key, which the new workers have kept.
    """
    if client != identity.name or later_certificate(identity, record) is None:
        return identity.accept(record, client, time_ms)
    own = key_records.verify(
        identity.key_record(time_ms),
        expected_client=client,
        verifier=identity.verifier,
        now_ms=time_ms,
    )
    # A cache drops a key that the trust file shows as outdated. The file may have the later key, if
    # that was the first one seen, or a higher version that another old worker has signed.
    known = identity.trust.known(client)
    if known is None or not identity.trust.allows(known, own.certificate_key_sha256):
        identity.trust.trust(client, own.certificate_key_sha256, time_ms)
        return own
    return structs.replace(own, version=max(own.version, known.version))


def explain(identity: Identity, later: x509.Certificate) -> str:
    """Say that the key of the certificate `later` has replaced this copy's key, and what to do."""
    return (
        f"another copy of {identity.name!r} has registered a later certificate key, so senders no "
        "longer seal messages to the keys of this copy. Stop this copy, or give it the current "
        "identity. Only if the later key is lost or stolen, run `ciphermq ca revoke "
        f"{names.format_serial(later.serial_number)}` on the CA's machine"
    )
