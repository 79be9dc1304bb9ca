"""Decides whether an Outbox that PostgreSQL finds through its search path belongs to us.

This is in doubt if the Outbox is not in the first schema of the search path. With the path ``stock,
public``, an Outbox in ``public`` may belong to another service, whose relay would never send our
messages. Or it may be ours, and then new tables in ``stock`` would hide the messages that wait in
``public``.

The Outbox's tables record the names of the identities that have used them, and the check looks for
our name among those. The recorded names are not verified, so the check only prevents mistakes.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox.store import adding_key
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import BatchError, CipherMQError
from ciphermq.identity.identity import Identity
from ciphermq.protocol.envelope import read_header

# ruff: noqa: S608 - PostgreSQL has quoted the schema's name

_log = get_logger("client")


class OutboxOwner:
    """The identity that uses a `PostgresOutbox`. It implements `schema.TableOwner`."""

    entries = "ciphermq_outbox_waiting"

    def __init__(self, identity: Identity | str | Path) -> None:
        """Remember the identity, which is opened only when its name is needed."""
        self._keys = adding_key(identity)
        self._warned = False

    def is_foreign(self, schema: str) -> Operation[bool]:
        """Return whether the Outbox in `schema` belongs to somebody else.

        That is so if our database role may not use the Outbox, or if only other identities have
        used it.
        """
        ((usable,),) = yield Sql(
            "SELECT has_table_privilege($1::text, 'SELECT, INSERT')",
            f"{schema}.{self.entries}",
        )
        if not usable:
            return True
        users = {row[0] for row in (yield Sql(f"SELECT name FROM {schema}.ciphermq_outbox_sender"))}
        name = self._known_name()
        if name not in users:
            for (sealed,) in (yield Sql(f"SELECT sealed FROM {schema}.ciphermq_outbox_key")):
                with suppress(BatchError):
                    users.add(read_header(sealed).sender)
        if name and users and name not in users:
            return True
        if users != {name} and not self._warned:
            self._warned = True
            _log.warning(
                "the outbox is in a later schema of the search_path, and may be another "
                "identity's: for one of your own, run `schema_sql()`",
                schema=schema,
            )
        return False

    def created(self) -> Operation[None]:
        """Record the identity's name in newly created tables, to mark it as their owner."""
        if name := self._known_name():
            yield Sql("INSERT INTO ciphermq_outbox_sender VALUES ($1::text)", name)

    def _known_name(self) -> str | None:
        try:
            return self._keys.identity.name
        except CipherMQError:  # a job that only migrates or monitors may have no identity
            return None
