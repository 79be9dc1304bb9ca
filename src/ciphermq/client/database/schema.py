"""The tables of an Inbox or an Outbox in PostgreSQL, and their version.

A call and the application's migrations run the same statements. Names have no schema, so the
connection's ``search_path`` decides where the tables are.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from typing import Final

from ciphermq.client.database.operations import Operation, Sql
from ciphermq.errors import InboxError, StoreError, UsageError

_LOCK: Final = int.from_bytes(b"ciphermq"[:4] + b"tabl", "big")
"""The advisory lock of those who create tables: ``IF NOT EXISTS`` fails in a race."""


class TableSet:
    """Tables whose names begin with ``ciphermq_`` and `name`."""

    def __init__(
        self, name: str, scripts: Sequence[str], *, failure: type[InboxError | StoreError]
    ) -> None:
        """`scripts` has one for each version, oldest first; a statement ends with a semicolon at
        the end of a line. `failure` is the class of all errors about these tables."""
        self.name = name
        self.version = len(scripts)
        self._scripts = scripts
        self._failure = failure
        self._versions = f"ciphermq_{name}_schema"

    def error(self, message: str, *, temporary: bool = False) -> InboxError | StoreError:
        """Make the error of these tables."""
        error = self._failure(message)
        error.temporary = temporary
        return error

    @property
    def remedy(self) -> str:
        """What to do about missing tables."""
        return (
            f"call the {self.name}'s `create_tables()` or put its `schema_sql()` into a migration; "
            "if that was done, check the database's name and the connection's search_path"
        )

    def sql(self, since: int = 0) -> str:
        """The statements that lead from version `since` to the present one, as one script."""
        if not 0 <= since <= self.version:
            raise UsageError(
                f"the {self.name}'s tables have no version {since}: give a number from 0 (no "
                f"tables yet) to {self.version}"
            )
        return "".join(f"{statement};\n" for statement in self._statements(since))

    def create(self) -> Operation[None]:
        """Create or upgrade the tables. It changes nothing if they are up to date."""
        yield Sql("SELECT 1 FROM pg_advisory_xact_lock($1::bigint)", _LOCK)
        found = yield from self._found()
        for statement in self._statements(found):
            yield Sql(statement)

    def check(self) -> Operation[None]:
        """Raise unless the tables have the present version. The transaction stays usable."""
        found = yield from self._found()
        if not found:
            raise self.error(f"the {self.name}'s tables are missing: {self.remedy}")
        if found < self.version:
            raise self.error(
                f"the {self.name}'s tables have version {found}, and this CipherMQ needs "
                f"{self.version}: call `create_tables()`, or put `schema_sql(since={found})` into "
                "a migration"
            )

    def _found(self) -> Operation[int]:
        # Not `to_regclass`, whose cache may not know yet what was created while we waited for the
        # lock.
        there = yield Sql(
            "SELECT 1 FROM pg_catalog.pg_class c"
            " JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace"
            " WHERE c.relname = $1::name AND n.nspname = ANY (current_schemas(false))",
            self._versions,
        )
        if not there:
            return 0
        ((found,),) = yield Sql(f"SELECT max(version) FROM {self._versions}")  # noqa: S608
        if found is None:
            raise self.error(
                f"{self._versions} is empty, so the version of the {self.name}'s tables is "
                "unknown: if only the schema was copied, run the last statement of `schema_sql()`"
            )
        if found > self.version:
            raise self.error(
                f"the {self.name} was written by a newer CipherMQ (version {found} of its tables; "
                f"this one knows {self.version}): upgrade this one"
            )
        return int(found)

    def _statements(self, since: int) -> Iterator[str]:
        if not since:
            yield f"CREATE TABLE {self._versions} (version integer PRIMARY KEY)"
        for version, script in enumerate(self._scripts[since:], since + 1):
            statements = re.split(r";[ \t]*$", textwrap.dedent(script), flags=re.MULTILINE)
            yield from filter(None, map(str.strip, statements))
            yield f"INSERT INTO {self._versions} VALUES ({version})"  # noqa: S608 - our own names
