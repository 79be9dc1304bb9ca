"""TLS contexts that load newer CRLs automatically.

A service over ZeroMQ may wait for requests for weeks. If its CRL expires meanwhile, no client can
connect, so the reload can't depend on requests. Instead, the context checks the CRL file every few
seconds while a service uses it, and when a session begins. It ignores CRLs that none of its CAs has
signed, and `crl_merge` decides which of the others to use.
"""

from __future__ import annotations

import os
import ssl
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509

from ciphermq._common import clock, limits
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.crypto.pki import crl_merge, pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CipherMQError, RevocationListStale
from ciphermq.transport import revoked_peers

_log = get_logger("zmq")


class CrlReloadingContext(ssl.SSLContext):
    """A context whose CRLs are in a file that may be replaced. See `follow_crls`."""

    _path: Path
    _postdated_path: Path | None
    _in_files: dict[Path, tuple[tuple[int, int, int], list[RevocationList]]]
    """For each CRL file, its modification time, inode and size when it was last read, and the CRLs
    that were found in it.
    """
    _authorities: Sequence[x509.Certificate]
    _crls: tuple[RevocationList, ...]
    _loaded: set[bytes]
    """The CRLs, in DER, that are in use and have been loaded into OpenSSL."""
    _next_check: float
    _next_warning: float
    _outage: OutageLog

    def follow(self, path: Path, authority: Path, set_aside: Path | None = None) -> None:
        """Start watching `path` for newer CRLs of the CAs in the file `authority`.

        The caller has already read both files, and logged any warnings. `set_aside` is a further
        file, in which an identity keeps CRLs that are dated in the future.
        """
        self._path = path
        self._outage = OutageLog(_log, None)
        self._authorities = x509.load_pem_x509_certificates(authority.read_bytes())
        self._postdated_path, self._in_files = set_aside, {}
        self._crls, self._loaded = (), set()
        self._next_warning = time.monotonic() + limits.DAY
        self.look()
        revoked_peers.refuse_revoked(self, CrlReloadingContext.crls)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """See `ssl.SSLContext.wrap_bio`. It starts a session, so check for new CRLs first."""
        self.look_if_due()
        return super().wrap_bio(*arguments, **options)

    def look_if_due(self) -> None:
        """Check the file for new CRLs if the polling interval has passed.

        A router calls this several times a second.
        """
        if time.monotonic() >= self._next_check:
            self.look()

    def look(self) -> None:
        """Load any new CRLs from the file. Once a day, also warn of CRLs that expire soon."""
        now = time.monotonic()
        self._next_check = now + limits.TRUST_POLL
        faults: list[str] = []
        found = self._read(self._path, faults)
        # On the first call, `_crls` is empty. Then treat all of the file's CRLs as being in use,
        # whatever their dates, because the creator of the context has already loaded them into
        # OpenSSL.
        used = self._crls or found
        if self._postdated_path is not None and os.path.exists(self._postdated_path):  # noqa: PTH110
            found = found + self._read(self._postdated_path, faults)
        self._crls = crl_merge.merge(used, found, clock.now_ms())
        try:
            self._load()
        except OSError as error:
            faults.append(f"{self._path} was not loaded, and the old CRL stays in use: {error}")
        for fault in faults:
            self._outage.warning(fault)
        if not faults:
            self._outage.end()
        if now >= self._next_warning:
            self._next_warning = now + limits.DAY
            self._warn()

    def crls(self) -> tuple[RevocationList, ...]:
        """Return the CRLs in use. They come from the CRL file, or the file of future-dated CRLs."""
        return self._crls

    def _read(self, path: Path, faults: list[str]) -> list[RevocationList]:
        """Return the file's CRLs, which are parsed only when it has changed.

        A failure is added to `faults`.
        """
        seen, crls = self._in_files.get(path, (None, []))
        try:
            if (stamp := _stamp(path)) != seen:
                # Record the file's time, inode and size before parsing, so that a damaged file is
                # reported only once.
                self._in_files[path] = stamp, crls
                crls = self._parse(path)
                self._in_files[path] = stamp, crls
        except (OSError, CipherMQError) as error:
            faults.append(f"{path} was not loaded, and the old CRL stays in use: {error}")
        return crls

    def _parse(self, path: Path) -> list[RevocationList]:
        found = []
        for der in pem.blocks("X509 CRL", path.read_bytes()):
            try:
                found.append(RevocationList(der, self._authorities))
            except RevocationListStale as error:
                _log.warning(f"a CRL in {path} will not be replaced automatically: {error}")
        return found

    def _load(self) -> None:
        """Load the CRLs in use that OpenSSL doesn't have yet."""
        in_use = {crl.der for crl in self._crls}
        if fresh := in_use - self._loaded:
            # OpenSSL would trust any certificate in a file that it loads, so load a temporary file
            # with only the CRLs. The old CRL can stay loaded, because OpenSSL uses the newer of two
            # valid CRLs.
            with tempfile.NamedTemporaryFile() as copy:
                copy.write(b"".join(pem.block("X509 CRL", der) for der in fresh))
                copy.flush()
                self.load_verify_locations(cafile=copy.name)
            self._loaded = in_use

    def _warn(self) -> None:
        now_ms = clock.now_ms()
        for crl in self._crls:
            if (said := crl.warning(now_ms)) is not None:
                _log.warning(f"{said}. With an expired CRL no client can connect")


def _stamp(path: Path) -> tuple[int, int, int]:
    found = path.stat()
    return found.st_mtime_ns, found.st_ino, found.st_size


def follow_crls(
    context: ssl.SSLContext, path: Path, authority: Path, set_aside: Path | None = None
) -> None:
    """Make `context`, which has already read the CRLs in `path`, load newer ones from that file.

    `set_aside` is the file in which an identity keeps CRLs that are dated in the future. It need
    not exist yet.
    """
    context.__class__ = CrlReloadingContext
    assert isinstance(context, CrlReloadingContext)  # noqa: S101 - for the type checker
    context.follow(path, authority, set_aside)
