"""Copies of an identity that have different certificate keys."""

from __future__ import annotations

import shutil
from pathlib import Path

from ciphermq.crypto import current_key
from ciphermq.crypto.pki.verify import key_sha256
from ciphermq.identity import enrol
from ciphermq.identity.identity import Identity
from support.queues.deployment import Deployment, now_ms


def copy_of(path: Path, copy: Path) -> Identity:
    """Copy the identity in `path` to the new directory `copy`, and load it."""
    return Identity.load(shutil.copytree(path, copy))


def change_key(
    deployment: Deployment, directory: Path, *, lost: bool = False
) -> tuple[Identity, Identity]:
    """Give bob a new certificate key. Return a copy with the old key, and one with the new key.

    With `lost`, the new copy is made from scratch, and has none of the former sealing keys.
    """
    path = deployment.identity("bob")
    old = copy_of(path, directory / "old")
    if lost:
        deployment.replace("bob")
    else:
        authority = deployment.authority
        enrol.renew_with_new_key(path, authority=authority, now_ms=now_ms(), passphrase=None)
    return old, copy_of(path, directory / "new")


def key_of(identity: Identity) -> bytes:
    """Return the fingerprint of the identity's certificate key."""
    return key_sha256(identity.certificate.public_key())


def signing_key(record: bytes) -> bytes:
    """Return the fingerprint of the certificate key that has signed a record of bob."""
    return key_sha256(current_key.signer_of(record, "bob").public_key())
