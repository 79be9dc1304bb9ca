"""Shares the newest revocation lists with the other servers of the same database.

Each server compares, for each authority that it trusts, the database's list with its own. It takes
a newer one. It overwrites an older one, and whatever is no list of that authority. So the database
only carries lists and decides nothing: a row that was damaged, deleted or restored from a backup is
repaired at the next comparison.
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
from ciphermq.cluster.catalog.revocations import PostgresRevocations
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CatalogError, ReceiverFault, RevocationListStale
from ciphermq.server.tls_reload import TlsReloader

SHARED_LIST_POLL: Final = 1.0  # limit
"""How often a broker compares its revocation lists with those in PostgreSQL. That costs one
statement, which returns no row while nothing changes."""


_log = get_logger("server")


class _CheckedRow(NamedTuple):
    """An authority's row when it was last read."""

    digest: bytes
    crl: RevocationList | None
    """None if the row holds no list of this authority."""


class ListSharing:
    """Keeps a server's revocation lists and the database's at the newest of both."""

    def __init__(
        self,
        table: PostgresRevocations,
        tls: TlsReloader,
        now_ms: Callable[[], int],
        changed: Callable[[], Awaitable[None]],
    ) -> None:
        """`changed` is called when a newer list is in use."""
        self._table = table
        self._tls = tls
        self._now_ms = now_ms
        self._changed = changed
        self._rows: dict[x509.Certificate, _CheckedRow] = {}
        self._failing = False

    async def watch(self) -> None:
        """Compare every `SHARED_LIST_POLL` seconds, until cancelled."""
        task = asyncio.current_task()
        # If a connection breaks while it is cancelled, the pool raises that error instead.
        while task is not None and not task.cancelling():
            await asyncio.sleep(SHARED_LIST_POLL)
            await self.compare()

    async def compare(self) -> None:
        """Take the database's newer lists, and give it ours. Failures are only logged."""
        try:
            await self._tls.cache_crls()  # also while the database is down
            await self._read()
            newer = [row.crl for row in self._rows.values() if row.crl and self._current(row.crl)]
            if await self._tls.adopt(newer):
                await self._changed()
            await self._write()
        except Exception as error:  # noqa: BLE001  (whatever it is, the lists in use work)
            if not self._failing:
                _log.warning(
                    "revocation lists can't be shared with other servers now",
                    reason=str(error),
                    exc_info=not isinstance(error, CatalogError),
                )
            self._failing = True
        else:
            if self._failing:
                _log.info("revocation lists are shared again")
            self._failing = False

    async def _read(self) -> None:
        authorities = self._tls.verifier().authorities
        rows = {each: self._rows.get(each, _CheckedRow(b"", None)) for each in authorities}
        found = await self._table.changed({_row_key(each): rows[each].digest for each in rows})
        for authority in authorities:
            if (stored := found.get(_row_key(authority))) is not None:
                crl = await in_thread(_verified, stored.der, [authority]) if stored.der else None
                rows[authority] = _CheckedRow(stored.digest, crl)
        self._rows = rows

    async def _write(self) -> None:
        for own in self._tls.verifier().revocation_lists:
            row = self._rows.get(own.issuer)
            if row is None or not self._current(own):
                continue
            # An expired list gives way, since no server takes it. One with a date in the future
            # stays: this machine's clock may be wrong.
            there = row.crl
            if there is None or there.number < own.number or there.next_update_ms < self._now_ms():
                await self._table.replace(_row_key(own.issuer), row.digest, own.der)

    def _current(self, crl: RevocationList) -> bool:
        try:
            crl.check_current(self._now_ms())
        except ReceiverFault:
            return False
        return True


def _row_key(authority: x509.Certificate) -> bytes:
    """Identify an authority by name and key, which stay when its certificate is issued again."""
    key = authority.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return sha256(authority.subject.public_bytes() + key).digest()


def _verified(der: bytes, authorities: Sequence[x509.Certificate]) -> RevocationList | None:
    try:
        return RevocationList(der, authorities)
    except RevocationListStale as error:
        _log.warning("the database's revocation list is refused", reason=str(error))
        return None
