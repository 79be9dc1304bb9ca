"""Reloads the access rules while the server runs.

The configuration is read again when its file has changed. If any part of it is invalid, the present
rules stay and the log says why. Only the section ``[access]`` takes effect.

A half-saved file can be valid, and the defaults allow more than most rules do. So the server only
accepts a file that is identical in two reads, and accepts the removal of ``[access]`` only when an
operator asks for the reload.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from ciphermq._common import textfile
from ciphermq._common.telemetry import Counters, get_logger
from ciphermq.audit.trail import AuditTrail, NoTrail
from ciphermq.errors import ConfigError
from ciphermq.server.access.narrowing import narrowings
from ciphermq.server.access.policy import Access, format_rule
from ciphermq.server.access.widening import widenings
from ciphermq.server.certificates.reloader import Reloader, Stamp, stamp
from ciphermq.server.settings import AccessSection, ServerSettings, load_server_settings
from ciphermq.server.settings.loader import has_section
from ciphermq.server.settings.server import sections

_SETTLE: Final = 0.2
"""A changed configuration file is read twice, and accepted only if both reads agree, because it may
be half saved. This is the number of seconds between the reads when an operator asks for the reload.
"""
_SETTLE_UNASKED: Final = 2.0
"""The seconds between two reads of a changed configuration file in an automatic reload. Both reads
must agree, because the file may be half saved. The wait is shorter if the file is checked more
often than this.
"""
_CHANGES_LOGGED: Final = 10
_SECTION: Final = "access"

_log = get_logger("server")


def describe(section: AccessSection) -> dict[str, object]:
    """Return the section's content, for the audit trail."""
    return {
        "administrators": section.administrators,
        "everyone_is_administrator": section.allow_all,
        "default_exchange": section.default_exchange,
        "foreign_dead_letters": section.foreign_dead_letters,
        "rules": [
            format_rule(
                each.clients, each.actions, each.objects, keep_ownership=each.keep_ownership
            )
            for each in section.rules
        ],
    }


def _content(path: Path) -> bytes | None:
    try:
        return textfile.read_config(path)
    except OSError:
        return None  # loading the file will report the reason


class AccessReloader(Reloader):
    """Keeps an `Access` up to date with the configuration file."""

    def __init__(
        self,
        access: Access,
        settings: ServerSettings,
        path: Path | None,
        audit: AuditTrail | None = None,
        connected: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Create the reloader for the configuration file `path`, from which `settings` were read.

        If `path` is None, nothing is ever reloaded.

        Changes are recorded in `audit`. `connected` returns the ids of the connected clients.
        """
        super().__init__("the access rules")
        self._audit = audit or NoTrail()
        self._access = access
        self._connected = connected
        self._settings = settings
        self._running_engine = settings.engine.kind
        self._settle_unasked = max(_SETTLE, min(_SETTLE_UNASKED, settings.tls.reload_seconds))
        self._path = path
        self._seen: Stamp | None = None
        """The file's size, inode and times when it was last read. The value is None at first,
        because the file may have changed since `settings` were read.
        """
        self.counters = Counters("access_reloads", "access_reloads_failed")

    async def _reload_if_new(self, *, requested: bool) -> bool:
        path = self._path
        if path is None:
            return False
        found = await asyncio.to_thread(self._stamp)
        same = found == self._seen and not requested
        # Skip an unchanged file, unless it was refused last time. The cause may have been a fault
        # of the disk or of the file's permissions, which may have been repaired since.
        if same and self._refused is None:
            return False
        # Read the file now and again after a wait, and accept it only if both reads agree. A
        # half-written file may be valid, but grant fewer or more rights than intended.
        content = await asyncio.to_thread(_content, path)
        # If a SIGHUP arrives during the wait, abandon this reload. The signal triggers another
        # reload at once.
        with suppress(TimeoutError):
            async with asyncio.timeout(_SETTLE if requested else self._settle_unasked):
                await self._woken.wait()
            return False
        try:
            new = await asyncio.to_thread(self._load, path, requested=requested)
        except Exception as error:  # noqa: BLE001  (whatever the error is, the old rules work)
            if await asyncio.to_thread(self._stamp) == found:
                self._refuse(str(error) or repr(error), logged=same)
                self._seen = found
            return False
        if await asyncio.to_thread(lambda: (self._stamp(), _content(path))) != (found, content):
            return False  # the file changed meanwhile: the next check reads it again
        repaired = self._refused is not None
        self._seen, self._refused = found, None
        taken = self._use(new)
        if repaired and not taken:
            _log.info("the configuration is good again, with the same access rules as before")
        return taken

    def _load(self, path: Path, *, requested: bool) -> ServerSettings:
        new = load_server_settings(path, secrets=False)
        if (
            not requested
            and new.access != self._settings.access
            and not has_section(path, _SECTION)
        ):
            raise ConfigError(
                f"{path} has no settings in [access] any more, as if it were half saved. To drop "
                "them all, send the server SIGHUP or restart it"
            )
        return new

    def _refuse(self, reason: str, *, logged: bool) -> None:
        if logged and reason == self._refused:
            return
        self._refused = reason
        self.counters.add("access_reloads_failed")
        _log.error(
            "the new configuration was refused, so the former access rules still apply",
            reason=reason,
        )
        self._audit.note("new access rules refused", reason=reason)

    def _use(self, new: ServerSettings) -> bool:
        before, self._settings = self._settings, new
        others = [
            name
            for name in sections()
            if name != _SECTION and getattr(new, name) != getattr(before, name)
        ]
        if others and new.engine.kind != self._running_engine:
            # A restart would not move the queues to the new engine.
            _log.warning(
                "run `ciphermq engine move` to apply the changes in these sections",
                sections=", ".join(others),
            )
        elif others:
            _log.warning(
                "restart the broker to apply the changes in these sections",
                sections=", ".join(others),
            )
        if new.access == before.access:
            return False
        if wider := list(islice(widenings(before.access, new.access), _CHANGES_LOGGED)):
            _log.warning("the new access rules allow more than before", now="; ".join(wider))
        self._access.use(new.access)
        self._log_lost_rights(Access(before.access))
        self.counters.add("access_reloads")
        self._audit.note("new access rules", **describe(new.access))
        _log.info(
            "the new access rules now apply",
            rules=len(new.access.rules),
            administrators=len(new.access.administrators),
            default_exchange=new.access.default_exchange,
        )
        return True

    def _log_lost_rights(self, before: Access) -> None:
        for client in sorted(set(self._connected())):
            if lost := list(islice(narrowings(client, before, self._access), _CHANGES_LOGGED)):
                _log.warning(
                    "the new access rules take rights from a connected client",
                    client=client,
                    now="; ".join(lost),
                )

    def _stamp(self) -> Stamp | None:
        return stamp(self._path)
