"""Reloads the access rules while the server runs.

The configuration is read again when its file has changed. If any part of it is invalid, the present
rules stay and the log says why. Only the section ``[access]`` takes effect.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from ciphermq._common.audit.trail import AuditTrail, NoTrail
from ciphermq._common.telemetry import Counters, get_logger
from ciphermq.server.access.policy import Access, format_rule
from ciphermq.server.reloader import Reloader, Stamp, stamp
from ciphermq.server.settings import AccessSection, ServerSettings, load_server_settings
from ciphermq.server.settings.server import sections

_SETTLE: Final = 0.2
"""Seconds without a change after which a file counts as completely written."""
_SECTION: Final = "access"

_log = get_logger("server")


def describe(section: AccessSection) -> dict[str, object]:
    """Return the section's content, for the audit trail."""
    return {
        "administrators": section.administrators,
        "everyone_is_administrator": section.allow_all,
        "default_exchange": section.default_exchange,
        "foreign_dead_letters": section.foreign_dead_letters,
        "rules": [format_rule(each.clients, each.actions, each.objects) for each in section.rules],
    }


class AccessReloader(Reloader):
    """Keeps an `Access` up to date with the configuration file."""

    def __init__(
        self,
        access: Access,
        settings: ServerSettings,
        path: Path | None,
        audit: AuditTrail | None = None,
    ) -> None:
        """`path`: the file of `settings`; None: there is nothing to reload.

        `audit`: the audit trail that records changes.
        """
        super().__init__("the access rules")
        self._audit = audit or NoTrail()
        self._access = access
        self._settings = settings
        self._path = path
        self._seen: Stamp | None = None
        """The stamp of the file last read; None at first, since it may differ from `settings`."""
        self.counters = Counters("access_reloads", "access_reloads_failed")

    async def _reload_if_new(self, *, requested: bool) -> bool:
        path = self._path
        if path is None:
            return False
        found = await asyncio.to_thread(self._stamp)
        same = found == self._seen and not requested
        # A refused file is tried again: the disk or permissions may have been repaired.
        if same and self._refused is None:
            return False
        # Wait, because a half-written file may be valid and grant less, or more.
        await asyncio.sleep(_SETTLE)
        try:
            new = await asyncio.to_thread(load_server_settings, path, secrets=False)
        except Exception as error:  # noqa: BLE001  (whatever the error is, the old rules work)
            if await asyncio.to_thread(self._stamp) == found:
                self._refuse(str(error) or repr(error), logged=same)
                self._seen = found
            return False
        if await asyncio.to_thread(self._stamp) != found:
            return False  # changed meanwhile: the next check reads it again
        repaired = self._refused is not None
        self._seen, self._refused = found, None
        taken = self._use(new)
        if repaired and not taken:
            _log.info("the configuration is good again, with the same access rules as before")
        return taken

    def _refuse(self, reason: str, *, logged: bool) -> None:
        if logged and reason == self._refused:
            return
        self._refused = reason
        self.counters.add("access_reloads_failed")
        _log.error(
            "the new configuration was not taken over, the former access rules still count",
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
        if others:
            _log.warning("these sections count from the next start on", sections=", ".join(others))
        if new.access == before.access:
            return False
        self._access.use(new.access)
        self.counters.add("access_reloads")
        self._audit.note("new access rules", **describe(new.access))
        _log.info(
            "new access rules count from now on",
            rules=len(new.access.rules),
            administrators=len(new.access.administrators),
            default_exchange=new.access.default_exchange,
        )
        return True

    def _stamp(self) -> Stamp | None:
        return stamp(self._path)
