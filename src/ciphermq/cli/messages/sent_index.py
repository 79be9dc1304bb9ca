"""Remembers in an Outbox which documents and callers' ids ``ciphermq send`` has met.

The index maps names to values, both of them JSON. Neither is readable in the file, and without the
sender's keys nobody can test a guess::

    hash    = HMAC-SHA-512(secret, name)
    digest  = the first 16 bytes of hash, by which the entry is looked up
    value   = 12 random bytes (nonce) | AES-256-GCM(the last 32 bytes of hash, the value)

The secret is random, and never changes, since the names from which new digests could be made are
gone. It is stored like a row of the Outbox, encrypted under a data key. Each run encrypts it anew
under the identity's current keys, and keeps rotation from deleting those keys meanwhile.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import secrets
import sqlite3
from typing import TYPE_CHECKING, Any, Final, cast

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.local_variables import holds_secrets
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.data_keys import AddingKey, OpenedKeys
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing.rows import RowClaims, RowKey
from ciphermq.errors import CipherMQError, ClockWrong, SenderRevoked, StoreError
from ciphermq.identity.outbox_holds import write_hold
from ciphermq.identity.scheduled_keys import ScheduledKeys
from ciphermq.protocol.envelope import read_header

if TYPE_CHECKING:
    from ciphermq.client.client import Client
    from ciphermq.client.outbox.sqlite.sqlite_outbox import Outbox

SENT_REMEMBERED: Final = 60 * limits.DAY  # limit
"""How long `send --outbox` remembers a document or a caller's id after a run has last met it. The
time is shorter than the default life of the rotating key that protects this memory.
"""

_PRUNED_TOGETHER: Final = 2000
_NONCE: Final = 12
_SECRET_CLAIMS: Final = RowClaims(bytes(16), 0, 0, 0, False, (), "", "ciphermq_sent_secret")
"""A row of messages has receivers, so it can't pass for the secret, nor the secret for a row."""

_TABLES: Final = (
    "CREATE TABLE IF NOT EXISTS ciphermq_sent_secret (data_key BLOB NOT NULL, body BLOB NOT NULL)",
    (
        "CREATE TABLE IF NOT EXISTS ciphermq_sent"
        " (digest BLOB PRIMARY KEY, value BLOB NOT NULL, met_day INTEGER NOT NULL) WITHOUT ROWID"
    ),
    "CREATE INDEX IF NOT EXISTS ciphermq_sent_by_day ON ciphermq_sent (met_day)",
)


class SentIndex:
    """The index of one Outbox. Its entries are read and written in the caller's transaction."""

    def __init__(self, outbox: Outbox) -> None:
        """Open the index, or create it. Raises `StoreError` if its secret can't be decrypted."""
        self._outbox = outbox
        self._keys = cast("AddingKey", store_of(outbox).keys)
        self._stored_under = b""
        key = self._keys.get()
        with outbox.transaction() as database:
            for statement in _TABLES:
                database.execute(statement)
            self._secret = self._read_secret(database) or secrets.token_bytes(32)
            self._store_secret(database, key)
        self._hold(key)

    # --- entries ----------------------------------------------------------------------------

    def get(self, database: sqlite3.Connection, name: object) -> Any:
        """Return the value of `name`, or None if it has none."""
        digest, key = self._hash(name)
        row = database.execute("SELECT value FROM ciphermq_sent WHERE digest = ?", (digest,))
        for (value,) in row.fetchall():
            try:
                return json.loads(AESGCM(key).decrypt(value[:_NONCE], value[_NONCE:], None))
            except InvalidTag, ValueError:
                raise StoreError(
                    f"a row of ciphermq_sent in {self._outbox.path} is damaged"
                ) from None
        return None

    def put(self, database: sqlite3.Connection, name: object, value: object) -> None:
        """Store the value of `name`, which counts as met today."""
        digest, key = self._hash(name)
        nonce = secrets.token_bytes(_NONCE)
        encrypted = nonce + AESGCM(key).encrypt(nonce, json.dumps(value).encode(), None)
        row = digest, encrypted, now_ms() // DAY_MS
        database.execute("INSERT OR REPLACE INTO ciphermq_sent VALUES (?, ?, ?)", row)

    def delete(self, database: sqlite3.Connection, name: object) -> None:
        """Forget `name`."""
        database.execute("DELETE FROM ciphermq_sent WHERE digest = ?", self._hash(name)[:1])

    def _hash(self, name: object) -> tuple[bytes, bytes]:
        """Return the digest of an entry, and the key of its value."""
        hashed = hmac.digest(self._secret, json.dumps(name).encode(), "sha512")
        return hashed[:16], hashed[32:]

    # --- upkeep -----------------------------------------------------------------------------

    async def tidy(self, client: Client | None) -> None:
        """Follow the identity's keys, and delete the entries that no run has met for long.

        A wrong clock must not make us forget any. So entries are deleted only while the broker of
        `client` confirms the time.
        """
        if (key := self._keys.get()).id != self._stored_under:
            with self._outbox.transaction() as database:
                self._store_secret(database, key)
            self._hold(key)
        pruned = _PRUNED_TOGETHER
        while pruned == _PRUNED_TOGETHER and client is not None and _is_clock_right(client):
            with self._outbox.transaction() as database:
                pruned = database.execute(
                    "DELETE FROM ciphermq_sent WHERE digest IN"
                    " (SELECT digest FROM ciphermq_sent WHERE met_day < ? LIMIT ?)",
                    (_first_day(), _PRUNED_TOGETHER),
                ).rowcount
            await asyncio.sleep(0)

    # --- the secret -------------------------------------------------------------------------

    @holds_secrets
    def _read_secret(self, database: sqlite3.Connection) -> bytes | None:
        """Return the stored secret, or None if there is none that an entry still needs."""
        row = database.execute("SELECT data_key, body FROM ciphermq_sent_secret").fetchone()
        try:
            return None if row is None else self._open_key(row[0]).decrypt(row[1], _SECRET_CLAIMS)
        except CipherMQError as error:
            recent = "SELECT 1 FROM ciphermq_sent WHERE met_day >= ?"
            if not database.execute(recent, (_first_day(),)).fetchone():
                return None
            raise StoreError(
                f"{self._outbox.path} can't tell what was sent before: {error}. Use the identity "
                "that has sent it, or send only new input through another --outbox"
            ) from error

    def _open_key(self, sealed: bytes) -> RowKey:
        identity = self._keys.identity
        try:
            return OpenedKeys(identity).open(b"", sealed)
        except SenderRevoked:
            # After a change of key, the old certificate may be revoked before the next run. The
            # secret vouches for no message, and without it every document would be sent again.
            cas = [each.public_bytes(Encoding.DER) for each in identity.verifier.authorities]
            without_crls = ChainVerifier(cas, lenient=True)
            return RowKey.open(sealed, identity.name, identity.keyring, without_crls, now_ms())

    def _store_secret(self, database: sqlite3.Connection, key: RowKey) -> None:
        database.execute("DELETE FROM ciphermq_sent_secret")
        row = key.sealed, key.encrypt(self._secret, _SECRET_CLAIMS)
        database.execute("INSERT INTO ciphermq_sent_secret VALUES (?, ?)", row)

    def _hold(self, key: RowKey) -> None:
        """Keep rotation from deleting the identity's key under which the secret is committed."""
        self._stored_under = key.id
        if isinstance(keys := self._keys.identity.keys, ScheduledKeys):
            day = keys.first_day_of({read_header(key.sealed).receivers[0].key_id})
            write_hold(keys, f"{self._outbox.path} (what `ciphermq send` has sent)", day or 0)


def _first_day() -> int:
    """Return the oldest day whose entries stay."""
    return (now_ms() - SENT_REMEMBERED * 1000) // DAY_MS


def _is_clock_right(client: Client) -> bool:
    broker_clock = client._context.connection.broker_clock  # noqa: SLF001
    if broker_clock is None:
        return False
    try:
        broker_clock.check(now_ms())
    except ClockWrong:
        return False
    return True
