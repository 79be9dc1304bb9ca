"""Where key records (signed public keys) come from: a folder, a web server, or a CipherMQ broker.

No source needs to be trusted, because every record is signed by its owner. But a source can
withhold a record, or serve an old one to a client that has never seen a newer one.

A folder has ``NAME.pem`` for a client, ``OWNER/NAME.pem`` for the group ``OWNER/NAME``, and
``crl.pem``, the newest CRL. It may also have ``crl.postdated``, with CRLs that are dated in the
future. Such a CRL doesn't replace the current CRL before its date, but its revocations apply at
once. A web server serves the same paths below its address.
"""

from __future__ import annotations

import asyncio
import http.client
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from ciphermq._common import disk, file_names, limits, system, textfile
from ciphermq._common.presence import exists, is_dir
from ciphermq._common.process import threads
from ciphermq._common.telemetry import get_logger
from ciphermq.amqp.record_choice import choose_group_record, choose_key_record
from ciphermq.client.connecting import connect
from ciphermq.client.connection import broker_crls
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.crypto.pki import pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import (
    CipherMQError,
    ConnectFailed,
    IdentityError,
    KeyRecordMalformed,
    NotFound,
    RevocationListStale,
    StoreError,
    UnknownReceiver,
    UsageError,
)
from ciphermq.identity import sealing_keys
from ciphermq.identity.identity import Identity
from ciphermq.protocol.cmq2 import frames
from ciphermq.transport.happy_eyeballs import is_unusable_address
from ciphermq.transport.sockets import connect_blocking

if TYPE_CHECKING:
    from ciphermq.client.client import Client

AMQP_RECORD_TIMEOUT: Final = 10.0
"""Timeout for a web server that serves key records."""
_DIAGNOSIS_TIMEOUT: Final = 1.0
"""Timeout for the connection that only finds out why a download has failed."""


CRL_FILE: Final = "crl.pem"
_POSTDATED_FILE: Final = "crl.postdated"
"""The file for CRLs that are dated in the future. They can't go into ``crl.pem``, because earlier
releases would use them in place of the valid CRL.
"""
_MAX_CRL_FILE: Final = 4 * limits.MAX_CRL
"""Maximum size of ``crl.pem``, which is text and may contain the CRLs of several CAs."""
_LABELS: Final = ("CIPHERMQ KEY RECORD", "CIPHERMQ GROUP RECORD")

_log = get_logger("amqp")


class RecordSource(Protocol):
    """Provides the newest signed records of clients and groups.

    The methods block, so don't call them in an event loop. They raise a `CipherMQError` if the
    source can't be reached.
    """

    def record(self, name: str) -> bytes:
        """Return the unverified record of this client or group. Raises `UnknownReceiver`."""

    def revocation_lists(self) -> Sequence[bytes]:
        """Return the newest CRLs in DER, unverified."""


def source_of(place: str | Path, identity: Identity) -> RecordSource:
    """Return the record source for a folder's path, an HTTP(S) address, or a broker's URL."""
    text = str(place)
    scheme = urllib.parse.urlsplit(text).scheme
    if scheme in ("http", "https"):
        return WebRecords(text)
    if "://" in text:
        return BrokerRecords(text, identity)
    path = Path(text).expanduser()
    if not is_dir(path):
        raise UsageError(f"{text!r} is neither a folder with key records nor an address")
    return FolderRecords(path)


class FolderRecords:
    """A record source that reads the files in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def record(self, name: str) -> bytes:
        """Read the record of a client or group from ``NAME.pem``. See `RecordSource`."""
        if why := file_names.objection_below(self._folder, f"{name}.pem"):
            raise UnknownReceiver(f"{name!r} can't have a key record in {self._folder}: {why}")
        path = self._folder / f"{name}.pem"
        if (text := self._read(path)) is None:
            raise UnknownReceiver(f"{name!r} has no key record here: put it into {path}")
        return _decoded(text, str(path))

    def revocation_lists(self) -> Sequence[bytes]:
        """Read the CRLs in the folder. See `RecordSource`."""
        return _source_crls(lambda name: self._read(self._folder / name, _MAX_CRL_FILE))

    def renew_own_record(self, identity: Identity) -> bool:
        """Replace the identity's record in the folder by its newest one; return whether it did.

        Nothing is written if the folder has no record of this identity yet. Raises as
        `choose_key_record` does, and `OSError` if the folder can't be written.
        """
        path = file_names.below(self._folder, f"{identity.name}.pem")
        return exists(path) and _export_key_record(identity, path)

    def _read(self, path: Path, max_size: int = limits.MAX_GROUP_FILE) -> bytes | None:
        try:
            with system.open_to_read(path) as file:
                return file.read(max_size + 1)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StoreError(f"{path} can't be read: {error.strerror}") from error


class WebRecords:
    """A record source that fetches the files below a web address."""

    def __init__(self, address: str) -> None:
        self._address = address.rstrip("/")

    def record(self, name: str) -> bytes:
        """Download the record of a client or group from ``NAME.pem``. See `RecordSource`."""
        url = f"{self._address}/{urllib.parse.quote(name)}.pem"
        if (text := self._read(url)) is None:
            raise UnknownReceiver(f"{name!r} has no key record at {url}")
        return _decoded(text, url)

    def revocation_lists(self) -> Sequence[bytes]:
        """Download the CRLs from the web server. See `RecordSource`."""
        return _source_crls(lambda name: self._read(f"{self._address}/{name}", _MAX_CRL_FILE))

    def _read(self, url: str, max_size: int = limits.MAX_GROUP_FILE) -> bytes | None:
        try:
            # `source_of` has checked that the scheme is http or https, so this can't open a file.
            request = urllib.request.Request(url)  # noqa: S310
            with urllib.request.urlopen(request, timeout=AMQP_RECORD_TIMEOUT) as answer:  # noqa: S310
                found: bytes = answer.read(max_size + 1)
                return found
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None
            raise ConnectFailed(f"{url} answers {error.code} {error.reason}") from None
        except (OSError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", None) or error
            if is_unusable_address(reason):
                reason = _connection_error(request) or reason
            raise ConnectFailed(f"{url} can't be read: {reason}") from error


def _connection_error(request: urllib.request.Request) -> OSError | None:
    """Connect to the server or proxy of a failed request again, and return the telling error.

    `urlopen` keeps only the error of a name's last address, which hides a refusal on a machine
    without IPv6. We can't dial in its place, because the application may have installed an opener.
    """
    parts = urllib.parse.urlsplit(f"//{request.host}")
    port = parts.port or (443 if request.type == "https" else 80)
    try:
        connect_blocking((parts.hostname or "", port), _DIAGNOSIS_TIMEOUT).close()
    except OSError as error:
        return error
    return None


class BrokerRecords:
    """A record source that asks a CipherMQ broker, and registers the identity's own record
    there.
    """

    def __init__(self, url: str, identity: Identity) -> None:
        self._url = url
        self._identity = identity

    def record(self, name: str) -> bytes:
        """Ask the broker for the record of a client or group. See `RecordSource`."""

        async def ask(client: Client) -> bytes:
            try:
                record: bytes = await client.ask(frames.KeyGet, client=name)
            except NotFound:
                raise UnknownReceiver(f"{name!r} has registered no key at {self._url}") from None
            return record

        return self._connected(ask)

    def revocation_lists(self) -> Sequence[bytes]:
        """Ask the broker for its CRLs, and register the identity's own key record there."""

        async def ask(client: Client) -> list[bytes]:
            await client.register_key()
            return await broker_crls.fetch_all(client.ask)

        return self._connected(ask)

    def _connected[T](self, work: Callable[[Client], Awaitable[T]]) -> T:
        async def connected() -> T:
            async with connect(self._url, identity=self._identity) as client:
                return await work(client)

        # Run in a separate thread, because the caller's thread may already have a running event
        # loop.
        with threads.standard_pool(1, "ciphermq records") as thread:
            return thread.submit(asyncio.run, connected()).result()


def export_records(identity: Identity, folder: Path) -> list[Path]:
    """Write the identity's key record, group records and CRLs into a folder for `FolderRecords`.

    Returns the files that were written or were up to date. A newer record in the folder is kept.
    Raises as `choose_key_record` does, after the CRLs have been written.
    """
    # The CRLs come first: a revocation must reach the folder even if the key record is refused, and
    # the folder's CRL may revoke the certificate of the record that is there.
    folder.mkdir(parents=True, exist_ok=True)
    crl_files = _export_crls(identity, folder)
    written = [file_names.below(folder, f"{identity.name}.pem")]
    _export_key_record(identity, written[0])
    unfinished = identity.groups.unfinished_removals()
    for group in identity.groups.existing():
        if (record := identity.groups.read(group)) is None:
            continue
        if identity.groups.state_path(group).name in unfinished:
            _log.warning(
                "a group's record is not exported, because the removal of a member is unfinished",
                group=group,
                remedy="run `ciphermq groups renew`, and export again",
            )
            continue
        path = file_names.below(folder, f"{group}.pem")
        if choose_group_record(identity, record, _exported(path)) == record:
            _write(path, armour(_LABELS[1], record))
            written.append(path)
        else:
            _log.warning(
                "a group's record is kept, because it is newer than this identity's",
                file=str(path),
                remedy="export from the copy of the identity that has last changed the group",
            )
    return [*written, *crl_files]


def _export_crls(identity: Identity, folder: Path) -> list[Path]:
    """Write the identity's CRLs, keep the CRLs of other CAs, and return the written files."""
    current = [*_crls_of_others(identity, folder / CRL_FILE), *identity.crl_ders]
    postdated = _crls_of_others(identity, folder / _POSTDATED_FILE)
    postdated += [each.der for crl in identity.verifier.revocation_lists for each in crl.set_aside]
    written = []
    for name, crls in ((CRL_FILE, current), (_POSTDATED_FILE, postdated)):
        if crls:
            _write(folder / name, b"".join(pem.block("X509 CRL", der) for der in crls))
            written.append(folder / name)
    return written


def _export_key_record(identity: Identity, path: Path) -> bool:
    """Put the record that `choose_key_record` selects into `path`; return whether it is new."""
    while True:
        exported = _exported(path)
        chosen = choose_key_record(identity, exported, path)
        if chosen == exported:
            return False
        # Several workers of a proxy may renew the record at the same time. Without the lock, an
        # earlier version could overwrite a later one, and senders would refuse the earlier version
        # as a rollback. The choice can't be made under the lock, because signing takes that lock.
        with closing(ExitStack()) as lock:
            # An identity that can't take its lock can't sign a new record either.
            with suppress(IdentityError):
                lock.enter_context(sealing_keys.locked(identity.keys.directory))
            if _exported(path) == exported:
                _write(path, armour(_LABELS[0], chosen))
                return True


def _exported(path: Path) -> bytes | None:
    """Return the record in the file `path`, or None if the file is missing or damaged."""
    try:
        return _decoded(textfile.read_pem(path), str(path))
    except FileNotFoundError, KeyRecordMalformed:
        return None


def _write(path: Path, text: bytes) -> None:
    path.parent.mkdir(exist_ok=True)
    disk.write_file(path, text, mode=disk.PUBLIC, replace=True)


def _crls_of_others(identity: Identity, path: Path) -> list[bytes]:
    """Return the CRLs in the file that belong to other CAs. Also install any CRL of our own CA that
    is newer than the identity's.
    """
    others = []
    for der in _crls_in(textfile.read_pem(path) if exists(path) else None):
        try:
            RevocationList(der, identity.verifier.authorities)
        except RevocationListStale:
            others.append(der)
        else:
            with suppress(RevocationListStale):
                identity.install_crl(der)
    return others


def _source_crls(read: Callable[[str], bytes | None]) -> Sequence[bytes]:
    """Return a source's CRLs, with those that are dated in the future last.

    `read` returns the content of the source's file of a given name, or None if there is no such
    file.
    """
    found = list(_published_crls(read(CRL_FILE)))
    # CRLs that are dated in the future have a separate file, which rarely exists. Some web servers
    # answer 403 for a missing file, so ignore any error in reading it.
    with suppress(CipherMQError):
        found += _crls_in(read(_POSTDATED_FILE))
    return tuple(found)


def _published_crls(text: bytes | None) -> Sequence[bytes]:
    """Return the CRLs in the content of ``crl.pem``. Raises `StoreError` if the file exists but has
    no CRL or is too long, because a revocation would otherwise be missed silently.
    """
    found = _crls_in(text)
    if text is not None and (not found or len(text) > _MAX_CRL_FILE):
        raise StoreError(
            f"{CRL_FILE} among the keys is not a CRL in PEM of at most {_MAX_CRL_FILE} "
            "bytes: copy the CA's file again"
        )
    return found


def _crls_in(text: bytes | None) -> Sequence[bytes]:
    return pem.blocks("X509 CRL", text or b"")


def _decoded(text: bytes, where: str) -> bytes:
    for label in _LABELS:
        if label.encode() in text[:200]:
            try:
                return strip_armour(label, text)
            except ValueError as error:
                raise KeyRecordMalformed(f"{where}: {error}") from error
    raise KeyRecordMalformed(f"{where} has no key record: make it with `ciphermq keys export`")
