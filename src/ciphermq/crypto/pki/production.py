"""Sets up a CA for ``ciphermq init --production``: short lifetimes and automatic renewal."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import structs

from ciphermq._common import disk
from ciphermq._common.presence import exists
from ciphermq.crypto.pki import profiles
from ciphermq.crypto.pki.authority import Authority, CaDirectory

CERTIFICATE_DAYS: Final = 30
CRL_DAYS: Final = 7

# A file with this name marks a CA as made for production.
_MARKER: Final = "production"
_EXPLANATION: Final = (
    b"While this file exists, new identities are enrolled and rotate their keys.\n"
)


def switch_on(authority: Authority, hosts: Iterable[str], now_ms: int) -> None:
    """Apply the production settings to a CA, and issue a CRL that announces automatic renewal.

    CRLs then last `CRL_DAYS`, and automatically renewed certificates last `CERTIFICATE_DAYS`.
    Automatic renewal is switched on for the broker's `hosts`.
    """
    disk.write_file(authority.path / _MARKER, _EXPLANATION, mode=disk.PUBLIC)
    authority.choose(structs.replace(authority.policy, list_days=CRL_DAYS))
    authority.enrol(lambda old: structs.replace(old, days=CERTIFICATE_DAYS))
    enrol_hosts(authority, hosts)
    authority.issue_crl(now_ms=now_ms)


def is_on(authority: CaDirectory) -> bool:
    """Return whether ``ciphermq init --production`` has made this CA."""
    return exists(authority.path / _MARKER)


def enrol_hosts(authority: CaDirectory, hosts: Iterable[str]) -> None:
    """Switch on automatic renewal for the certificates of servers with these host names."""
    spelt = {profiles.spell_host(host).lower() for host in hosts}
    authority.enrol(lambda old: structs.replace(old, hosts=tuple(sorted({*old.hosts, *spelt}))))


def enrol_client(authority: CaDirectory, name: str) -> None:
    """Switch on automatic renewal for a new client.

    If the client already has a signing certificate and its last one is not revoked, nothing
    changes, so that the operator's choice for that client is kept.
    """
    if authority.newest(name) is None:
        authority.enrol(
            lambda old: structs.replace(old, clients=tuple(sorted({*old.clients, name})))
        )
