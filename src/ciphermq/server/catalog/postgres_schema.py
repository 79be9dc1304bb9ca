"""The PostgreSQL catalog's tables and statements.

Two tables, ``message_metadata`` and ``public_keys``, have the format that the earlier product,
CipherMQ 1.x, uses. So operators can go back to 1.x, and other programs that read these tables go on
working. The other tables, ``ciphermq_…``, belong to this catalog and have versions. Each step
migrates from the version before it, and an older program refuses a newer catalog.

The engine's events identify a message of CipherMQ 1.x by an internal id, a UUID that is made from a
hash of the message's own id (`ciphermq.protocol.v1_format.internal_id`). But 1.x's table has no
column for the internal id. So an expression index finds the row: the expression computes the same
hash. In the UUID, some bytes of the hash are overwritten with the UUID's version and variant. So
only the unchanged bytes are compared: the last seven (in the index) and the first six. This
requires a database that stores text as UTF-8 (or as SQL_ASCII).

All statements take one array for each column, so that a thousand rows need one statement.
"""

from __future__ import annotations

from typing import Final

from ciphermq.protocol.v1_format import ID_LABEL
from ciphermq.server.catalog.sqlite_schema import TRACE_COLUMNS

LOCK: Final = 0x43_69_70_68_65_72_4D_51
"""The id of an advisory lock, "CipherMQ", that keeps two servers from migrating at once."""

OLDEST_SERVER: Final = 110_000
"""PostgreSQL 11, the first version with sha256()."""

V1_TABLES: Final = {
    "message_metadata": (
        *("message_id", "client_id", "exchange_name", "routing_key"),
        *("sent_time", "delivered_time", "acknowledged_time"),
    ),
    "public_keys": ("client_id", "public_key_ciphertext", "nonce", "tag"),
}
"""The tables that the earlier product, CipherMQ 1.x, creates, and their columns (all text)."""

# The hash needs the text's bytes. convert_to() would return them, but can't be used in an index,
# because it is not immutable. decode() returns the same bytes if the text's backslashes are doubled
# first.
_HASH: Final = (
    f"sha256('\\x{ID_LABEL.hex()}'::bytea || decode(replace({{column}}, '\\', '\\\\'), 'escape'))"
)
ID_HEAD: Final = f"substring({_HASH} from 1 for 6)"
ID_TAIL: Final = f"substring({_HASH} from 10 for 7)"

_STEPS: Final = (
    f"""
    CREATE TABLE IF NOT EXISTS message_metadata (
        message_id text PRIMARY KEY,
        client_id text,
        exchange_name text,
        routing_key text,
        sent_time text,
        delivered_time text,
        acknowledged_time text
    );
    CREATE INDEX ciphermq_message_metadata_by_id
        ON message_metadata (({ID_TAIL.format(column="message_id")}));
    CREATE TABLE IF NOT EXISTS public_keys (
        client_id text PRIMARY KEY,
        public_key_ciphertext text NOT NULL,
        nonce text NOT NULL,
        tag text NOT NULL
    );
    CREATE TABLE ciphermq_settings (name text PRIMARY KEY, value bytea NOT NULL);
    CREATE TABLE ciphermq_keys (
        client text PRIMARY KEY,
        version bytea NOT NULL,
        sealed bytea NOT NULL,
        stored_ms bigint NOT NULL
    );
    CREATE TABLE ciphermq_batches (
        batch_id bytea PRIMARY KEY,
        client text,
        exchange text,
        routing_key text,
        messages bigint,
        size bigint,
        published_ms bigint,
        delivered bigint NOT NULL,
        first_delivered_ms bigint,
        last_delivered_ms bigint,
        acked bigint NOT NULL,
        first_acked_ms bigint,
        last_acked_ms bigint,
        dead bigint NOT NULL,
        first_dead_ms bigint,
        last_dead_ms bigint,
        conflicts bigint NOT NULL,
        noted_ms bigint NOT NULL
    );
    CREATE INDEX ciphermq_batches_by_age ON ciphermq_batches (noted_ms);
    CREATE TABLE ciphermq_writers (writer bytea PRIMARY KEY, seq bigint, seen_ms bigint);
    """,
)
VERSION: Final = len(_STEPS)

VERSIONS: Final = "CREATE TABLE IF NOT EXISTS ciphermq_schema (version integer PRIMARY KEY)"
FOUND_VERSION: Final = "SELECT max(version) FROM ciphermq_schema"
REACHED_VERSION: Final = "INSERT INTO ciphermq_schema VALUES ($1)"


def step(version: int) -> str:
    """Return the statements that migrate from `version` to the next."""
    return _STEPS[version]


COLUMNS: Final = """
    SELECT column_name::text, data_type::text FROM information_schema.columns
    WHERE table_schema = current_schema() AND table_name = $1
"""

# --- keys -------------------------------------------------------------------------------------

GET_SETTING: Final = "SELECT value FROM ciphermq_settings WHERE name = $1"
PUT_SETTING: Final = "INSERT INTO ciphermq_settings VALUES ($1, $2) ON CONFLICT DO NOTHING"
REPLACE_SETTING: Final = "UPDATE ciphermq_settings SET value = $2 WHERE name = $1"

GET_KEY: Final = "SELECT version, sealed FROM ciphermq_keys WHERE client = $1"
LIST_KEYS: Final = "SELECT client, version, stored_ms FROM ciphermq_keys ORDER BY client"
LIST_GROUPS: Final = "SELECT client, version FROM ciphermq_keys WHERE client LIKE '%/%'"
PUT_KEY: Final = """
    INSERT INTO ciphermq_keys AS k VALUES ($1, $2, $3, $4)
    ON CONFLICT (client) DO UPDATE
        SET version = excluded.version, sealed = excluded.sealed, stored_ms = excluded.stored_ms
        WHERE k.version < excluded.version
    RETURNING 1
"""
"""Stores a key record. Returns no row if the version is not newer than the stored one."""

RESEAL_KEY: Final = """
    UPDATE ciphermq_keys SET sealed = $3, stored_ms = $4 WHERE client = $1 AND version = $2
    RETURNING 1
"""
ADD_KEY: Final = """
    INSERT INTO ciphermq_keys VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING RETURNING 1
"""
REPLACE_KEY: Final = """
    UPDATE ciphermq_keys SET version = $2, sealed = $3, stored_ms = $4
    WHERE client = $1 AND version = $5 RETURNING 1
"""
"""Replaces a key record if it has the expected version. This is a safe compare-and-set, because an
UPDATE that has waited for another one checks its condition again.
"""

CHANGED_KEYS: Final = """
    SELECT known.client, k.version FROM unnest($1::text[], $2::bytea[]) AS known (client, version)
    LEFT JOIN ciphermq_keys k ON k.client = known.client
    WHERE k.version IS DISTINCT FROM known.version
"""

# --- metadata ---------------------------------------------------------------------------------

ADVANCE: Final = """
    INSERT INTO ciphermq_writers AS w VALUES ($1, $2, $3)
    ON CONFLICT (writer) DO UPDATE SET seq = excluded.seq, seen_ms = excluded.seen_ms
        WHERE w.seq < excluded.seq
    RETURNING 1
"""
"""Records the number of the group of metadata rows that a server is writing. Returns no row if that
group was committed before, which happens when the connection broke before the answer arrived. The
group must then be skipped, or its delivery counts would be added twice.
"""

LEAVE: Final = "DELETE FROM ciphermq_writers WHERE writer = $1 OR seen_ms < $2"

_TYPES: Final = {
    **dict.fromkeys(TRACE_COLUMNS, "bigint"),
    **dict.fromkeys(("client", "exchange", "routing_key"), "text"),
    "batch_id": "bytea",
    "noted_ms": "bigint",
}
_ARRAYS: Final = ", ".join(f"${at}::{kind}[]" for at, kind in enumerate(_TYPES.values(), 1))

MERGE_BATCHES: Final = f"""
    INSERT INTO ciphermq_batches AS b SELECT * FROM unnest({_ARRAYS})
    ON CONFLICT (batch_id) DO UPDATE SET
        client = COALESCE(b.client, excluded.client),
        exchange = COALESCE(b.exchange, excluded.exchange),
        routing_key = COALESCE(b.routing_key, excluded.routing_key),
        messages = COALESCE(b.messages, excluded.messages),
        size = COALESCE(b.size, excluded.size),
        published_ms = COALESCE(b.published_ms, excluded.published_ms),
        delivered = b.delivered + excluded.delivered,
        first_delivered_ms = COALESCE(b.first_delivered_ms, excluded.first_delivered_ms),
        last_delivered_ms = COALESCE(excluded.last_delivered_ms, b.last_delivered_ms),
        acked = b.acked + excluded.acked,
        first_acked_ms = COALESCE(b.first_acked_ms, excluded.first_acked_ms),
        last_acked_ms = COALESCE(excluded.last_acked_ms, b.last_acked_ms),
        dead = b.dead + excluded.dead,
        first_dead_ms = COALESCE(b.first_dead_ms, excluded.first_dead_ms),
        last_dead_ms = COALESCE(excluded.last_dead_ms, b.last_dead_ms),
        conflicts = b.conflicts + excluded.conflicts
            + COALESCE((b.client <> excluded.client)::int, 0),
        noted_ms = GREATEST(b.noted_ms, excluded.noted_ms)
"""  # noqa: S608  (only our own columns are inserted)

TRACE: Final = f"SELECT {', '.join(TRACE_COLUMNS)} FROM ciphermq_batches WHERE batch_id = $1"  # noqa: S608

PRUNE: Final = """
    DELETE FROM ciphermq_batches WHERE batch_id IN (
        SELECT batch_id FROM ciphermq_batches WHERE noted_ms < $1 ORDER BY noted_ms LIMIT $2)
"""
