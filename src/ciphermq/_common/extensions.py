"""How the core finds its extensions without importing them.

An extension is one folder of this package. A seam is a place in the core where extensions can plug
in. The extension's ``extension.toml`` has a table for each seam, which registers objects under
keys::

    [commands]
    engine = "ciphermq.cluster.cli:group"

The core defines each `Seam` beside the code that uses it, with the type that it expects. An object
is imported only when a setting, a command or a message first needs it, so an unused extension costs
nothing. Deleting an extension's folder also removes its registrations.

Only this package's own folders are read. Using Python's entry points instead would let any
installed distribution put its code into a process that holds private keys.

A broker needs the extension ``v1`` as long as it replays any CipherMQ 1.x message from its journal
at its start, even an acked or purged message. In three cases, a missing extension doesn't raise
`NotInstalled`. Without ``cluster``, a server with PostgreSQL only warns that it shares no CRLs.
Without ``proxy``, ``ciphermq-proxy-ctl vhost move`` fails with Python's own error. And ``ciphermq
service install proxy`` doesn't check for ``amqp`` and ``tables``.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final, cast

import tomli

from ciphermq._common import linux_only
from ciphermq._common.installed import missing_extension, needing

_MANIFEST: Final = "extension.toml"


class Seam[T]:
    """A place in the core at which extensions register objects of the type `T` by name."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __contains__(self, key: str) -> bool:
        return key in self._registered()

    def names(self) -> list[str]:
        """Return the registered keys, without importing anything."""
        return list(self._registered())

    def get(self, key: str, *, needed_by: str, extension: str) -> T:
        """Import and return the object under `key`.

        Raises `NotInstalled` if no object is registered, or if a package that it imports is
        missing. For that error's message, `needed_by` is the setting or command that needs the
        object, and `extension` is the extension that should provide it.
        """
        found = self.find(key, needed_by=needed_by)
        if found is None:
            raise missing_extension(needed_by, extension)
        return found

    def find(self, key: str, *, needed_by: str) -> T | None:
        """Import and return the object under `key`, or None if no extension registers one."""
        target = self._registered().get(key)
        if target is None:
            return None
        module, _, name = target.partition(":")
        with needing(needed_by):
            return cast("T", getattr(import_module(module), name))

    def _registered(self) -> Mapping[str, str]:
        return registrations().get(self.name, {})


@cache
def registrations() -> Mapping[str, Mapping[str, str]]:
    """Read every extension's ``extension.toml``, as ``{table: {key: "module:name"}}``.

    An extension that this system can't run registers nothing.
    """
    seams: dict[str, dict[str, str]] = {}
    for manifest in sorted(Path(__file__).parents[1].glob(f"*/{_MANIFEST}")):
        if linux_only.is_refused(manifest.parent.name):
            continue
        for seam, targets in tomli.loads(manifest.read_text(encoding="utf-8")).items():
            seams.setdefault(seam, {}).update(targets)
    return seams
