"""Shares the newest CRLs with the other servers of the same database.

Each server compares, for each CA that it trusts, the database's CRL with its own. It adopts a newer
one. It overwrites an older one, and anything that is not a CRL of that CA. So the database only
carries CRLs and decides nothing: a row that was damaged, deleted or restored from a backup is
repaired at the next comparison.

Each other CRL that `crl_merge` keeps has a further row, so that it doesn't displace the valid one.
Older servers read only the first of those, which therefore holds the newest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.cluster.catalog.crls import PostgresCrls
from ciphermq.crypto.pki import crl_merge
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CatalogError, ReceiverFault, RevocationListStale
from ciphermq.server.tls_reload import TlsReloader

SHARED_CRL_POLL: Final = 1.0  # limit
"""How often a broker compares its CRLs with those in PostgreSQL. That costs one
statement, which returns no row while nothing changes."""

_FURTHER_ROWS: Final = 8
"""For each CA. A CRL needs one only while it revokes something that no newer one does."""

_log = get_logger("server")


class _CheckedRow(NamedTuple):
    """A CA's row when it was last read."""

    key: bytes
    digest: bytes = b""
    crl: RevocationList | None = None
    """None if the row holds no CRL of this CA."""


class SharedCrls:
    """Keeps a server's CRLs and the database's at the newest of both."""

    def __init__(
        self,
        table: PostgresCrls,
        tls: TlsReloader,
        now_ms: Callable[[], int],
        changed: Callable[[], Awaitable[None]],
    ) -> None:
        """`changed` is called when a newer CRL is in use."""
        self._table = table
        self._tls = tls
        self._now_ms = now_ms
        self._changed = changed
        self._rows: dict[x509.Certificate, list[_CheckedRow]] = {}
        """For each CA, the row of the CRL in use, and then the further rows."""
        self._failing = False

    async def watch(self) -> None:
        """Compare every `SHARED_CRL_POLL` seconds, until cancelled."""
        task = asyncio.current_task()
        # If a connection breaks while it is cancelled, the pool raises that error instead.
        while task is not None and not task.cancelling():
            await asyncio.sleep(SHARED_CRL_POLL)
            await self.compare()

    async def compare(self) -> None:
        """Adopt the database's newer CRLs, and store this server's. Failures are only logged."""
        try:
            await self._tls.cache_crls()  # also while the database is down
            await self._read()
            rows = [row for each in self._rows.values() for row in each]
            if await self._tls.adopt(row.crl for row in rows if row.crl):
                await self._changed()
            await self._write()
        except Exception as error:  # noqa: BLE001  (whatever it is, the CRLs in use work)
            if not self._failing:
                _log.warning(
                    "CRLs can't be shared with other servers now",
                    reason=str(error),
                    exc_info=not isinstance(error, CatalogError),
                )
            self._failing = True
        else:
            if self._failing:
                _log.info("CRLs are shared again")
            self._failing = False

    async def _read(self) -> None:
        rows = {
            ca: self._rows.get(ca) or [_CheckedRow(key) for key in _row_keys(ca)]
            for ca in self._tls.verifier().authorities
        }
        found = await self._table.changed(
            {row.key: row.digest for own in rows.values() for row in own}
        )
        for ca, own in rows.items():
            for place, row in enumerate(own):
                if (stored := found.get(row.key)) is not None:
                    crl = await in_thread(_verified, stored.der, [ca]) if stored.der else None
                    own[place] = _CheckedRow(row.key, stored.digest, crl)
        self._rows = rows

    async def _write(self) -> None:
        unshared = 0
        for own in self._tls.verifier().revocation_lists:
            if own.issuer not in self._rows:
                continue
            first, *further = self._rows[own.issuer]
            replaces = self._current(own) and self._replaces(own, first.crl)
            in_first = own.parts[0] if replaces else first.crl
            # The further rows first: one of them may be for the CRL that is about to be replaced.
            unshared += await self._write_further(further, own.parts, in_first)
            if replaces:
                await self._table.replace(first.key, first.digest, own.der)
        if unshared:
            raise CatalogError(f"no row is free for {unshared} of the CRLs that are set aside")

    async def _write_further(
        self,
        rows: Sequence[_CheckedRow],
        parts: Sequence[RevocationList],
        in_first: RevocationList | None,
    ) -> int:
        """Store those of `parts` that add to the first row; return how many have found no row."""
        kept = crl_merge.without_redundant([*parts, in_first] if in_first else parts)
        wanted = {crl.der: crl for crl in kept if in_first is None or crl.der != in_first.der}
        if not wanted:
            return 0
        for_newest, *others = rows
        candidates = [*filter(None, [for_newest.crl]), *wanted.values()]
        newest = crl_merge.without_redundant(candidates)[0]
        stored = {newest.der, *(row.crl.der for row in others if row.crl)}
        missing = [der for der in wanted if der not in stored]
        in_use = {crl.der for crl in parts}
        free = [row for row in others if row.crl is None or row.crl.der not in in_use]
        for row, der in zip(free, missing, strict=False):
            await self._table.replace(row.key, row.digest, der)
        if for_newest.crl is None or for_newest.crl.der != newest.der:
            await self._table.replace(for_newest.key, for_newest.digest, newest.der)
        return max(0, len(missing) - len(free))

    def _replaces(self, own: RevocationList, there: RevocationList | None) -> bool:
        """Whether the CRL in use belongs into a row that holds `there`."""
        if there is None:
            return True
        now_ms = self._now_ms()
        if there.is_postdated(now_ms) and there.number >= own.number:
            return False  # this machine's clock may be wrong
        return crl_merge.merge((), [there, own], now_ms)[0].der != there.der

    def _current(self, crl: RevocationList) -> bool:
        try:
            crl.check_current(self._now_ms())
        except ReceiverFault:
            return False
        return True


def _row_keys(ca: x509.Certificate) -> list[bytes]:
    """Identify a CA's rows by its name and key, which stay when its certificate is issued again."""
    key = ca.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    keys = [sha256(ca.subject.public_bytes() + key).digest()]
    for _ in range(_FURTHER_ROWS):
        keys.append(sha256(b"postdated" + keys[-1]).digest())
    return keys


def _verified(der: bytes, cas: Sequence[x509.Certificate]) -> RevocationList | None:
    try:
        return RevocationList(der, cas)
    except RevocationListStale as error:
        _log.warning("the database's CRL is refused", reason=str(error))
        return None
