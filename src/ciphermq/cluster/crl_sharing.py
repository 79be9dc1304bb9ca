"""Shares the newest CRLs with the other servers of the same database.

Each server compares, for each CA that it trusts, the database's CRL with its own. It adopts a newer
one. It overwrites an older one, and anything that is not a CRL of that CA. So the database only
carries CRLs and decides nothing: a row that was damaged, deleted or restored from a backup is
repaired at the next comparison.

A CRL that is set aside, mostly for a date in the future, has a second row, so that it doesn't
displace the valid one.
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


_log = get_logger("server")


class _CheckedRow(NamedTuple):
    """A CA's row when it was last read."""

    digest: bytes
    crl: RevocationList | None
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
        self._rows: dict[x509.Certificate, _CheckedRow] = {}
        self._set_aside: dict[x509.Certificate, _CheckedRow] = {}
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
            rows = [*self._rows.values(), *self._set_aside.values()]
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
        cas = self._tls.verifier().authorities
        rows = {each: self._rows.get(each, _CheckedRow(b"", None)) for each in cas}
        aside = {each: self._set_aside.get(each, _CheckedRow(b"", None)) for each in cas}
        places = [(_row_key(ca), rows, ca) for ca in cas]
        places += [(_set_aside_key(ca), aside, ca) for ca in cas]
        found = await self._table.changed({key: known[ca].digest for key, known, ca in places})
        for key, known, ca in places:
            if (stored := found.get(key)) is not None:
                crl = await in_thread(_verified, stored.der, [ca]) if stored.der else None
                known[ca] = _CheckedRow(stored.digest, crl)
        self._rows, self._set_aside = rows, aside

    async def _write_set_aside(self, crl: RevocationList) -> None:
        row = self._set_aside.get(crl.issuer)
        if row is not None and (row.crl is None or row.crl.number < crl.number):
            await self._table.replace(_set_aside_key(crl.issuer), row.digest, crl.der)

    async def _write(self) -> None:
        for own in self._tls.verifier().revocation_lists:
            if own.set_aside:
                await self._write_set_aside(own.set_aside[0])
            row = self._rows.get(own.issuer)
            if row is not None and self._current(own) and self._replaces(own, row.crl):
                await self._table.replace(_row_key(own.issuer), row.digest, own.der)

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


def _row_key(ca: x509.Certificate) -> bytes:
    """Identify a CA by name and key, which stay when its certificate is issued again."""
    key = ca.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return sha256(ca.subject.public_bytes() + key).digest()


def _set_aside_key(ca: x509.Certificate) -> bytes:
    return sha256(b"postdated" + _row_key(ca)).digest()


def _verified(der: bytes, cas: Sequence[x509.Certificate]) -> RevocationList | None:
    try:
        return RevocationList(der, cas)
    except RevocationListStale as error:
        _log.warning("the database's CRL is refused", reason=str(error))
        return None
