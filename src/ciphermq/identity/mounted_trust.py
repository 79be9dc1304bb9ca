"""The trust file of a read-only identity, merged from its mount and its state directory.

The trust file remembers the certificate key that is trusted for each other client (its *pin*). The
operator decides what is in the mount, so the mount's pins win. The state directory adds pins for
further clients, and higher record versions and CRL numbers.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec

from ciphermq._common import disk
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import IdentityError, StoreNotWritten, UsageError
from ciphermq.identity.trust import TrustContent, TrustFile
from ciphermq.protocol import ids

_log = get_logger("client")


class MountedTrust(TrustFile):
    """The writable trust file at `path`, merged with the read-only trust file `mounted`.

    Both belong to the client `owner`.
    """

    def __init__(self, path: Path, mounted: Path, owner: str) -> None:
        super().__init__(path)
        self._mounted = TrustFile(mounted)
        self._owner = owner
        self._unsaved: TrustContent | None = None
        """The record versions and CRL numbers that could not be written to the state directory, or
        None if everything is stored.
        """

    def _change[T](self, change: Callable[[TrustContent], T]) -> T:
        def save_and_change(content: TrustContent) -> T:
            if self._unsaved is not None:
                self._write(content)
            return change(content)

        try:
            with disk.writing(self.path, StoreNotWritten):
                disk.make_private_directory(self.path.parent)
            return super()._change(save_and_change)
        except (StoreNotWritten, IdentityError) as error:
            return self._change_in_memory(change, error)

    def _change_in_memory[T](self, change: Callable[[TrustContent], T], cause: Exception) -> T:
        """Apply `change` in memory only, because the state directory can't be written.

        A newer record of a known client is accepted, because refusing it would not make the older
        record safer. Trusting (pinning) a new certificate key is refused: the pin would be lost at
        each restart, and the broker could then present another key for that client.
        """
        stamp = self.stamp()
        content = self.read()
        before = self._pins(content)
        result = change(content)
        if self._pins(content) != before:
            raise StoreNotWritten(
                f"a new pin is refused, since it can't be stored: {cause}"
            ) from cause
        if self._unsaved is None:
            _log.error(
                "the state directory can't be written: only clients with a pin can be sent to",
                error=str(cause),
            )
            self._unsaved = TrustContent()
        self._add_versions(self._unsaved, content)
        self._latest = content.clients
        self._latest_stamp = stamp
        return result

    def stamp(self) -> object:
        """Return a value that changes whenever either file does."""
        return super().stamp(), self._mounted.stamp()

    def read(self) -> TrustContent:
        """See `TrustFile.read`."""
        content, mounted = super().read(), self._read_mounted()
        for name in self._conflicts(content, mounted):
            if not self._carry_versions(content, name, mounted.clients[name].pin):
                del content.clients[name]
        self._add_versions(content, mounted)
        content.one_x |= mounted.one_x
        if (unsaved := self._unsaved) is not None:
            self._add_versions(content, unsaved)
        return content

    def _read_mounted(self) -> TrustContent:
        mounted = self._mounted.read()
        # This identity's own key is always the one in the mount's certificate. The mount's trust
        # file may have an entry for this identity with a former key, so we ignore that entry.
        mounted.clients.pop(self._owner, None)
        return mounted

    def _write(self, content: TrustContent) -> None:
        """Write `content` to the state directory, leaving out the 1.x keys that the mount trusts.

        If they were copied, removing such a key from the mount would have no effect.

        Raises `UsageError` if `content` trusts another key for a client than the mount does.
        """
        mounted = self._read_mounted()
        changed = self._conflicts(content, mounted)
        changed += [name for name, pin in mounted.one_x.items() if content.one_x.get(name) != pin]
        if changed:
            raise UsageError(
                f"the key of {changed[0]!r} is pinned in {self._mounted.path}, which is read-only: "
                "run this command on the identity that the mount is made from, and update the mount"
            )
        one_x = {name: pin for name, pin in content.one_x.items() if name not in mounted.one_x}
        super()._write(msgspec.structs.replace(content, one_x=one_x))
        if self._unsaved is not None:
            _log.info("the state directory can be written again", directory=str(self.path.parent))
            self._unsaved = None

    def _pins(self, content: TrustContent) -> tuple[dict[str, tuple[str, bool]], dict[str, str]]:
        """Return the trusted certificate keys of other clients, and the trusted 1.x keys.

        Groups are left out, because a group's record is checked against its owner's key.
        """
        pins = {
            name: (known.pin, known.by_hand)
            for name, known in content.clients.items()
            if ids.is_client_id(name) and name != self._owner
            if known.by_hand or not self.follows_keys
        }
        return pins, dict(content.one_x)

    def _conflicts(self, content: TrustContent, mounted: TrustContent) -> list[str]:
        """Return the clients for which `content` has a key that the mount doesn't allow."""
        return [
            name
            for name, known in mounted.clients.items()
            if ids.is_client_id(name)
            and not self.allows(known, bytes.fromhex(content.clients.get(name, known).pin))
        ]

    def _add_versions(self, content: TrustContent, other: TrustContent) -> None:
        """Add the clients that only `other` has, and its higher versions and CRL numbers."""
        for name, theirs in dict(other.clients).items():
            ours = content.clients.setdefault(name, theirs)
            if ours.pin == theirs.pin:
                ours = msgspec.structs.replace(ours, by_hand=ours.by_hand or theirs.by_hand)
            if ours.version < theirs.version and self.allows(ours, bytes.fromhex(theirs.pin)):
                ours = msgspec.structs.replace(ours, pin=theirs.pin, version=theirs.version)
            content.clients[name] = ours
        for issuer, number in dict(other.revocation_lists).items():
            content.revocation_lists[issuer] = max(number, content.revocation_lists.get(issuer, 0))
