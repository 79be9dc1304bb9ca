"""A plug-in for Alembic 1.18 and later, which keeps autogenerate from dropping CipherMQ's tables.

Autogenerate drops each table that has no model, and CipherMQ's tables have none. So the plug-in
hides each table whose name begins with ``ciphermq_``, unless the project's metadata declares it.

Every Alembic command imports this module through an entry point, so the module must be cheap and
must never fail. That is why it stands outside the package `ciphermq`. It also can't import
`alembic.autogenerate`, which is being imported at that time.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any, Final

_PREFIX: Final = "ciphermq_"


class _Plugin(ModuleType):
    """Alembic 1.20.1 and later expect a module, and earlier ones iterate over a list of modules."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Any) -> None:
        """Register a step that runs before Alembic looks at the database."""
        try:
            from alembic.util import DispatchPriority

            plugin.add_autogenerate_comparator(
                _hide_our_tables, "autogenerate", priority=DispatchPriority.FIRST
            )
        except Exception:  # a change in Alembic must not break all its commands
            logging.getLogger("ciphermq.alembic").warning(
                "CipherMQ's plug-in doesn't work with this Alembic, so autogenerate would drop the "
                "tables ciphermq_*: exclude them with `include_name` in env.py",
                exc_info=True,
            )


PLUGIN: Final = _Plugin(__name__)


def _hide_our_tables(context: Any, _operations: object) -> object:
    """Add a filter like `include_name`, so that Alembic neither reflects nor reports our tables."""
    from alembic.util import PriorityDispatchResult

    default_schema = context.dialect.default_schema_name
    declared = {
        (table.schema or default_schema, table.name)
        for table in context.table_key_to_table.values()
    }
    run_other_filters = context.run_name_filters

    def run_name_filters(name: str | None, type_: str, parent_names: Mapping[str, Any]) -> bool:
        if type_ == "table" and name is not None and name.startswith(_PREFIX):
            schema = parent_names.get("schema_name") or default_schema
            if (schema, name) not in declared:
                return False
        return bool(run_other_filters(name, type_, parent_names))

    context.run_name_filters = run_name_filters
    return PriorityDispatchResult.CONTINUE
