"""Shares the newest CRLs with the other servers of the same database.

For each CA that it trusts, a server compares the database's CRL with its own. If the stored CRL is
newer, the server adopts it. If the stored CRL is older, or is not a CRL of that CA at all, the
server overwrites it. So the database only carries CRLs and decides nothing: a row that was damaged,
deleted or restored from a backup is repaired at the next comparison.

Beside the CRL in use, a server may keep further CRLs of the same CA, such as one that is dated in
the future (see `crl_merge`). Each of them gets an extra row, so that it doesn't displace the CRL in
use. The first extra row holds the newest of these CRLs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.crls import PostgresCrls
from ciphermq.crypto.pki import crl_merge
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CatalogError, ReceiverFault, RevocationListStale
from ciphermq.server.certificates.tls_reload import TlsReloader

SHARED_CRL_POLL: Final = 1.0  # limit
"""How often a broker compares its CRLs with those in PostgreSQL. Each comparison costs one query,
which returns no rows unless a CRL has changed.
"""

_EXTRA_ROWS: Final = 8
"""How many extra database rows each CA has, beside the main row that holds its CRL in use. The
extra rows hold the CA's other CRLs that still matter: those that are dated in the future, and older
ones that revoke a certificate that no newer CRL revokes.
"""

_log = get_logger("server")


class _CheckedRow(NamedTuple):
    """A database row for one of a CA's CRLs, as this server last read it."""

    key: bytes
    digest: bytes = b""
    crl: RevocationList | None = None
    """The verified CRL, or None if the row holds no CRL of this CA."""


class SharedCrls:
    """Synchronises a server's CRLs with the database's, so that both have the newest."""

    def __init__(
        self,
        table: PostgresCrls,
        tls: TlsReloader,
        now_ms: Callable[[], int],
        changed: Callable[[], Awaitable[None]],
    ) -> None:
        """Store the arguments. `changed` is awaited whenever a newer CRL has come into use."""
        self._table = table
        self._tls = tls
        self._now_ms = now_ms
        self._changed = changed
        self._rows: dict[x509.Certificate, list[_CheckedRow]] = {}
        """Each CA's database rows: first the main row, which holds the CRL in use, and then the
        extra rows for the CA's other CRLs (see `_EXTRA_ROWS`).
        """
        self._failing = False

    async def watch(self) -> None:
        """Compare our CRLs with the database's every `SHARED_CRL_POLL` seconds, until cancelled."""
        task = asyncio.current_task()
        # If a database connection breaks while this task is being cancelled, the pool raises that
        # error in place of `CancelledError`, and `compare` swallows it. So the loop checks for
        # cancellation itself.
        while task is not None and not task.cancelling():
            await asyncio.sleep(SHARED_CRL_POLL)
            await self.compare()

    async def compare(self) -> None:
        """Adopt the database's newer CRLs, and store this server's. Failures are only logged."""
        try:
            # Save the CRLs in use to the local cache before querying the database, so that they are
            # saved even while the database is down.
            await self._tls.cache_crls()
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
            # Write the extra rows before the main row. The main row's old CRL may still be needed,
            # and must then be saved in an extra row before it is overwritten.
            unshared += await self._write_extra_rows(further, own.parts, in_first)
            if replaces:
                await self._table.replace(first.key, first.digest, own.der)
        if unshared:
            raise CatalogError(f"no row is free for {unshared} of the CRLs that are set aside")

    async def _write_extra_rows(
        self,
        rows: Sequence[_CheckedRow],
        parts: Sequence[RevocationList],
        in_first: RevocationList | None,
    ) -> int:
        """Store those of a CA's CRLs that are still needed beside the one in its main row.

        The database has one main row for each CA's CRL in use. A server may also hold a CRL that is
        dated in the future, or an older CRL with revocations that the newer ones lack. Each such
        CRL goes into one of the CA's extra `rows`.

        `parts` are all of this server's CRLs of the CA, and `in_first` is the CRL that the main row
        will hold. Return the number of CRLs for which no row was free.
        """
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
        """Return whether our CRL `own` should replace the stored CRL `there`."""
        if there is None:
            return True
        now_ms = self._now_ms()
        if there.is_postdated(now_ms) and there.number >= own.number:
            # The stored CRL seems to be dated in the future, but our own clock may be wrong. So
            # don't overwrite it.
            return False
        return crl_merge.merge((), [there, own], now_ms)[0].der != there.der

    def _current(self, crl: RevocationList) -> bool:
        try:
            crl.check_current(self._now_ms())
        except ReceiverFault:
            return False
        return True


def _row_keys(ca: x509.Certificate) -> list[bytes]:
    """Return the primary keys of the database rows that hold a CA's CRLs.

    They derive from the CA's name and public key, which stay the same when its certificate is
    reissued.
    """
    key = ca.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    keys = [sha256(ca.subject.public_bytes() + key).digest()]
    for _ in range(_EXTRA_ROWS):
        keys.append(sha256(b"postdated" + keys[-1]).digest())
    return keys


def _verified(der: bytes, cas: Sequence[x509.Certificate]) -> RevocationList | None:
    try:
        return RevocationList(der, cas)
    except RevocationListStale as error:
        _log.warning("the database's CRL is refused", reason=str(error))
        return None
