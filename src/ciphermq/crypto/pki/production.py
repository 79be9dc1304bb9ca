"""A CA of ``ciphermq init --production``: short lifetimes, and self-renewal for each new client."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import structs

from ciphermq._common import disk
from ciphermq.crypto.pki import profiles
from ciphermq.crypto.pki.authority import Authority, CaDirectory

CERTIFICATE_DAYS: Final = 30
CRL_DAYS: Final = 7

# A file of its own: an older release drops unknown members of policy.json, and refuses those of
# renewal.json.
_MARKER: Final = "production"
_EXPLANATION: Final = (
    b"While this file exists, new identities are enrolled and rotate their keys.\n"
)


def switch_on(authority: Authority, hosts: Iterable[str], now_ms: int) -> None:
    """Choose the short lifetimes, enrol the broker's `hosts`, and announce both in a new CRL."""
    disk.write_file(authority.path / _MARKER, _EXPLANATION, mode=disk.PUBLIC)
    authority.choose(structs.replace(authority.policy, list_days=CRL_DAYS))
    authority.enrol(lambda old: structs.replace(old, days=CERTIFICATE_DAYS))
    enrol_hosts(authority, hosts)
    authority.issue_crl(now_ms=now_ms)


def is_on(authority: CaDirectory) -> bool:
    """Whether `init --production` has made this CA."""
    return (authority.path / _MARKER).exists()


def enrol_hosts(authority: CaDirectory, hosts: Iterable[str]) -> None:
    """Let the certificates of servers with these host names renew themselves."""
    spelt = {profiles.spell_host(host).lower() for host in hosts}
    authority.enrol(lambda old: structs.replace(old, hosts=tuple(sorted({*old.hosts, *spelt}))))


def enrol_client(authority: CaDirectory, name: str) -> None:
    """Enrol `name`, unless it has a certificate already: then the operator's choice stands."""
    if authority.newest(name) is None:
        authority.enrol(
            lambda old: structs.replace(old, clients=tuple(sorted({*old.clients, name})))
        )
