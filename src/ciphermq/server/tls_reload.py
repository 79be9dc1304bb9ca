"""Loads and reloads the files of the ``[tls]`` section: the server's identity and trust anchors."""

from __future__ import annotations

import asyncio
import os
import shlex
import ssl
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import limits
from ciphermq.audit.trail import AuditTrail, NoTrail
from ciphermq.errors import (
    CertificateError,
    CipherMQError,
    ClockWrong,
    ConfigError,
    IdentityError,
    PassphraseError,
    ReceiverFault,
    RevocationListStale,
)
from ciphermq.net import tls
from ciphermq.pki import authority, dates, list_file, names, pem
from ciphermq.pki.names import UNREADABLE
from ciphermq.pki.revocation import RevocationList
from ciphermq.pki.verify import ChainVerifier
from ciphermq.settings import ServerSettings, TlsSection
from ciphermq.telemetry import Counters, get_logger


class TlsState(NamedTuple):
    """The server's certificate, and the CAs and CRLs for checking clients."""

    context: ssl.SSLContext
    verifier: ChainVerifier
    certificate: x509.Certificate
    stray_key: str | None
    """A warning for the operator if the CA's private key is in the server's directory."""
    in_context: tuple[RevocationList, ...] = ()
    """The CRLs that `context` has. The verifier may have newer ones."""

    def check_client(self, certificate: bytes) -> None:
        """Raise `CertificateError` if a client uses this server's own certificate (DER)."""
        names.check_not_server(certificate, self.certificate)

    def recheck(self, certificate: bytes, *, issuer: bool) -> None:
        """Raise `CertificateError` if a client's certificate (DER) is no longer valid.

        That is the case if it is revoked or, with `issuer`, if none of the CAs has issued it.
        """
        loaded = names.load(certificate)
        self.verifier.check_not_revoked(loaded)
        if issuer:
            self.verifier.check_issued_here(loaded)

    def check_dates(self, path: Path, now_ms: int, *, lists: bool = True) -> None:
        """Refuse files that no client could connect with: the clock is wrong, or they expired.

        `path` is the certificate's. Without `lists`, CRLs are not checked. Raises `ClockWrong`,
        `CertificateError` or `RevocationListStale`.
        """
        begins_ms = dates.to_ms(self.certificate.not_valid_before_utc)
        ends_ms = dates.to_ms(self.certificate.not_valid_after_utc)
        if now_ms < begins_ms - limits.CLOCK_SKEW * 1000:
            raise ClockWrong(
                f"{path} is valid from {dates.to_text(begins_ms)}, but this machine's clock says "
                f"{dates.to_text(now_ms)}: set the clock"
            )
        if now_ms > ends_ms:
            raise CertificateError(
                f"{path} expired on {dates.to_text(ends_ms)} (this machine's clock says "
                f"{dates.to_text(now_ms)}): renew it with {_command('server', path)}"
            )
        for crl in self.verifier.revocation_lists if lists else ():
            try:
                crl.check_current(now_ms)
            except RevocationListStale:
                raise RevocationListStale(
                    f"revocation list {crl.number} expired on {dates.to_text(crl.next_update_ms)}, "
                    f"so no client could connect: run {_command('crl', path)}"
                ) from None

    def ends(self) -> dict[str, str]:
        """Return the dates of `ends_ms` as text."""
        return {name: dates.to_text(end_ms) for name, end_ms in self.ends_ms().items()}

    def ends_ms(self) -> dict[str, int]:
        """Return when the certificate, the CA and the CRL expire.

        If there are several CAs or CRLs, the earliest date counts.
        """
        authorities = [each.not_valid_after_utc for each in self.verifier.authorities]
        lists = [crl.next_update_ms for crl in self.verifier.revocation_lists]
        return {
            "certificate": dates.to_ms(self.certificate.not_valid_after_utc),
            "authority": min(map(dates.to_ms, authorities)),
            **({"revocation_list": min(lists)} if lists else {}),
        }

    def describe(self) -> dict[str, str | int]:
        """Return serial number, CAs and CRL, for the audit trail."""
        return {
            "certificate_serial": names.format_serial(self.certificate.serial_number),
            "authorities": len(self.verifier.authorities),
            "revocation_list": self.verifier.crl_number,
        }

    def warnings(self, now_ms: int) -> list[str]:
        """Return warnings for the operator about everything that expires soon or is revoked."""
        own = dates.certificate_warning(self.certificate, "the server's certificate", now_ms)
        found = [
            own and f"{own}: run `ciphermq ca server` where the authority is",
            *[crl.warning(now_ms) for crl in self.verifier.revocation_lists],
            *[dates.authority_warning(each, now_ms) for each in self.verifier.authorities],
        ]
        try:
            self.verifier.check_not_revoked(self.certificate)
        except CertificateError as error:
            found.append(f"clients refuse this server: {error}; run `ciphermq ca server`")
        return [warning for warning in found if warning]


def _command(name: str, certificate: Path) -> str:
    """Return a ``ciphermq ca`` command line that works here.

    If the CA is beside the server's directory, as ``ciphermq init`` creates it, the command names
    its place.
    """
    home = certificate.absolute().parent.parent
    if (home / "ca" / authority.CERTIFICATE).is_file():
        return f"`ciphermq ca {name} --home {shlex.quote(str(home))}`"
    return (
        f"`ciphermq ca {name}` where the authority is, and put what it makes beside {certificate}"
    )


def load(files: TlsSection, *, tls_1_2: bool = False) -> TlsState:
    """Read the files; with `tls_1_2`, clients of 1.x may use TLS 1.2.

    Raises `IdentityError` or `ConfigError` naming the file that can't be used.
    """
    stray_key = _look_for_authority_key(files)
    context = _context(files, files.crl_path, tls_1_2)
    authorities = _certificates(files.ca_cert_path)
    ders = [certificate.public_bytes(Encoding.DER) for certificate in authorities]
    verifier = ChainVerifier(ders)
    if files.crl_path is not None:
        try:
            lists = pem.blocks("X509 CRL", files.crl_path.read_bytes())
            if not lists:
                raise RevocationListStale("there is no list in it")
            for der in lists:
                verifier.use_crl(der)
        except (OSError, RevocationListStale, IdentityError) as error:
            raise IdentityError(f"the revocation list {files.crl_path}: {error}") from error
    certificate = _certificates(files.cert_path)[0]
    return TlsState(context, verifier, certificate, stray_key, verifier.revocation_lists)


def _context(files: TlsSection, revocations: Path | None, tls_1_2: bool) -> ssl.SSLContext:
    password = files.key_password()
    try:
        return tls.server_context(
            certificate=files.cert_path,
            key=files.key_path,
            authority=files.ca_cert_path,
            revocations=revocations,
            passphrase=password,
            tls_1_2=tls_1_2,
        )
    except PassphraseError as error:
        if password is not None:
            raise
        raise PassphraseError(
            f"{error}: put it into a file and name that in tls.key_password_path, or decrypt the "
            f"key with `openssl pkey -in {files.key_path} -out NEW.key`"
        ) from error


def _certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (OSError, *UNREADABLE) as error:
        raise IdentityError(f"the certificate {path} can't be read: {error}") from error


def _look_for_authority_key(files: TlsSection) -> str | None:
    """Look for the CA's private key in the server's directories.

    An attacker who breaks into the server must not find the key that signs certificates. So a key
    there raises `ConfigError` or, if it is allowed, gives a warning to return.
    """
    for directory in {path.parent for path in (files.cert_path, files.key_path)}:
        found = authority.key_beneath(directory)
        if found is None:
            continue
        danger = (
            f"the authority's private key {found} is in the server's own directory: move the "
            "authority's directory to another machine, or at least elsewhere"
        )
        if not files.allow_authority_key:
            raise ConfigError(danger)
        return danger
    return None


# `TlsReloader` holds the present `TlsState`, and all others ask it: the listeners for the context
# of each new handshake, the acceptor and the key directory for the verifier. New files are read and
# checked completely before they replace the present state in one assignment. If anything is wrong
# with them, the present state stays. So files can be replaced at any time and in any order: an
# incomplete change is refused, and the next check finds the rest. Each reload makes a new context,
# because an `SSLContext` can't remove a CA.
#
# A newer CRL is the exception. It takes effect even if other files are wrong, since a revoked
# client must not stay connected because of them.
#
# A server that shares CRLs with others (`list_sharing.py`) may use newer ones than `crl_path` has,
# which it can't write. It keeps the CRLs in use in a file of its data directory, for the next start
# and for the context: OpenSSL reads CRLs from files only. While that fails, the verifier alone has
# them, and a revoked client is refused just after its handshake.


Stamp = tuple[int, int, int, int]
_Stamps = tuple[Stamp | None, ...]

KEPT_LISTS: Final = "revocation-lists.pem"
"""In the data directory: the CRLs in use, if they are shared or came from a client."""

_NEVER: Final = 0.0
_SETTLE: Final = 0.2
"""Seconds to wait for a person or program that replaces several files."""

_log = get_logger("server")


class Reloader(ABC):
    """Reloads files when they change."""

    def __init__(self, what: str) -> None:
        """`what`: the files, in the log."""
        self._what = what
        self._refused: str | None = None
        """Why the present files are not in use; None if they are."""
        self._requested = False
        self._woken = asyncio.Event()

    @abstractmethod
    async def _reload_if_new(self, *, requested: bool) -> bool:
        """Reload the files if necessary; return whether there is something new in use."""

    def reload_soon(self) -> None:
        """Read the files now, whether they have changed or not."""
        self._requested = True
        self._woken.set()

    async def watch(self, seconds: float, changed: Callable[[], Awaitable[None]]) -> None:
        """Check the files every `seconds`, and on request; with 0, only on request. `changed` is
        called when there is something new in use.

        Ends when cancelled.
        """
        while True:
            try:
                async with asyncio.timeout(None if seconds == _NEVER else seconds):
                    await self._woken.wait()
            except TimeoutError:
                pass
            self._woken.clear()
            requested, self._requested = self._requested, False
            try:
                if await self._reload_if_new(requested=requested):
                    await changed()
            except Exception:  # noqa: BLE001  (an error here must not end the watching)
                _log.error(f"{self._what} could not be checked", exc_info=True)


class TlsReloader(Reloader):
    """Holds the present state, and replaces it when the files change."""

    def __init__(
        self,
        files: TlsSection,
        *,
        tls_1_2: bool = False,
        now_ms: Callable[[], int],
        audit: AuditTrail | None = None,
        kept: Path | None = None,
    ) -> None:
        """Read the files; raise as `load` does.

        `audit`: the audit trail that records changes. `kept`: the file for the CRLs in use; see
        `kept_lists`.
        """
        super().__init__("the certificate files")
        self._audit = audit or NoTrail()
        self._files = files
        self._tls_1_2 = tls_1_2
        self._now_ms = now_ms
        # Get the stamps first: files that are replaced while they are read then look new.
        self._seen = self._stamps()
        state = load(files, tls_1_2=tls_1_2)
        self._of_files = state.verifier
        """Has only the CRLs that came from `crl_path`."""
        self._kept = kept
        self._on_disk: tuple[RevocationList, ...] = ()
        self._keep_failure: str | None = None
        self._changing = asyncio.Lock()
        if kept is not None:
            state = state._replace(verifier=state.verifier.copy())
            use_kept(state.verifier, kept)
        self.current = self.previous = state
        self.counters = Counters("tls_reloads", "tls_reloads_failed", "clients_shut_out")

    # --- present state ------------------------------------------------------------------------

    def context(self) -> ssl.SSLContext:
        """Return the context for a handshake that begins now."""
        return self.current.context

    def verifier(self) -> ChainVerifier:
        """Return the verifier of certificates and signatures."""
        return self.current.verifier

    def check_client(self, certificate: bytes, context: ssl.SSLContext) -> None:
        """Raise `CertificateError` if a client must be refused although its handshake succeeded.

        `certificate` is the client's (DER), `context` that of the handshake.
        """
        current = self.current
        current.check_client(certificate)
        # The handshake may have begun before the files were replaced and ended after the existing
        # connections were checked again. Also, a newer CRL may be in use that no context has.
        current.recheck(certificate, issuer=context is not current.context)

    # --- lists of other servers and of clients ------------------------------------------------

    async def adopt(
        self, lists: Iterable[RevocationList], *, client: str = "", store: Path | None = None
    ) -> bool:
        """Use those of `lists` that are newer than the ones in use; return whether any were.

        `client`: who sent them; empty: another server. `store`: the file that keeps them, if there
        is none yet.
        """
        async with self._changing:
            verifier = self.current.verifier
            of_files = verifier.copy() if self._of_files is verifier else self._of_files
            if not verifier.use_newer(lists):
                return False
            self._of_files, self._kept = of_files, self._kept or store
        number = verifier.crl_number
        if client:
            self._audit.note("new revocation list", revocation_list=number, by=client)
        else:
            _log.info("a newer revocation list of another server is in use", number=number)
            self._audit.note("new revocation list", revocation_list=number)
        await self.keep_lists()
        return True

    async def keep_lists(self) -> None:
        """Put the CRLs in use on the disk and into the context, unless they are there."""
        async with self._changing:
            state = self.current
            if self._on_disk == state.in_context == state.verifier.revocation_lists:
                return
            self.current = await asyncio.to_thread(
                self._with_lists_kept, state, self._seen if self._refused is None else ()
            )

    def _with_lists_kept(self, state: TlsState, stamps: _Stamps) -> TlsState:
        """Write the verifier's CRLs, and return `state` with a context that has them if possible.

        `stamps`: those of the files that `state` was read from. A context is made of the files, so
        none is made if they have changed: nobody has checked the new ones.
        """
        lists = state.verifier.revocation_lists
        if self._kept is None:
            return state
        try:
            list_file.write(self._kept, lists)
            self._on_disk = lists
            if state.in_context != lists and self._stamps() == stamps:
                context = _context(self._files, self._kept, self._tls_1_2)
                if self._stamps() == stamps:
                    state = state._replace(context=context, in_context=lists)
        except CipherMQError as error:
            if str(error) != self._keep_failure:
                _log.error("the revocation lists in use can't be kept", reason=str(error))
            self._keep_failure = str(error)
        else:
            self._keep_failure = None
        return state

    # --- reloading ----------------------------------------------------------------------------

    async def _reload_if_new(self, *, requested: bool) -> bool:
        async with self._changing:
            return await self._reload(requested=requested)

    async def _reload(self, *, requested: bool) -> bool:
        self.previous = self.current
        # In a thread, because the files may be on a disk that hangs.
        stamps = await asyncio.to_thread(self._stamps)
        same = stamps == self._seen and not requested
        # Files that were refused are tried again: permissions, clock or disk may have been
        # repaired.
        if same and self._refused is None:
            return False
        self._seen = stamps
        try:
            new, of_files = await asyncio.to_thread(self._load, stamps)
        except Exception as error:  # noqa: BLE001  (whatever it is, the old files work)
            reason = str(error) or repr(error)
            if not (same and reason == self._refused):
                # Certificate and key are two files, so allow a moment for both to be written.
                await asyncio.sleep(_SETTLE)
                if await self._moved(stamps):
                    return False
                self._refuse(reason)
            return await self._use_newer_lists()
        if await self._moved(stamps):
            return False
        self.current, self._of_files, self._refused = new, of_files, None
        self.counters.add("tls_reloads")
        self._announce(new)
        return True

    def _refuse(self, reason: str) -> None:
        self._refused = reason
        self.counters.add("tls_reloads_failed")
        _log.error(
            "the new certificate files were not loaded, and the old ones stay in use",
            reason=reason,
        )
        self._audit.note("new certificate files refused", reason=reason)

    async def _use_newer_lists(self) -> bool:
        """Use newer CRLs of the present CAs; return whether there were any."""
        verifier = self.current.verifier
        newer = await asyncio.to_thread(self._newer_lists, verifier)
        for crl in newer:
            verifier.use(crl)
        if newer:
            number = verifier.crl_number
            _log.warning("the newer revocation list is used anyway", number=number)
            self._audit.note("new revocation list", revocation_list=number)
        return bool(newer)

    def _newer_lists(self, verifier: ChainVerifier) -> list[RevocationList]:
        """Return the CRLs in the file that `verifier` can use and doesn't use yet."""
        path = self._files.crl_path
        try:
            ders = pem.blocks("X509 CRL", path.read_bytes()) if path is not None else ()
        except (OSError, IdentityError):
            return []  # this error was logged with the others
        in_use = {crl.issuer: crl for crl in verifier.revocation_lists}
        found = []
        for der in ders:
            try:
                crl = RevocationList(der, verifier.authorities)
                crl.check_current(self._now_ms())
            except ReceiverFault:
                continue  # not a list of these authorities, or an expired one
            before = in_use.get(crl.issuer)
            if before is None or (crl.number >= before.number and crl.der != before.der):
                in_use[crl.issuer] = crl
                found.append(crl)
        return found

    async def _moved(self, stamps: _Stamps) -> bool:
        """Whether the files were replaced while they were read; if so, schedule another check."""
        if await asyncio.to_thread(self._stamps) == stamps:
            return False
        self._seen = ()  # forget the stamps, so that any files look new at the next check
        asyncio.get_running_loop().call_later(_SETTLE, self._woken.set)
        return True

    def _load(self, stamps: _Stamps) -> tuple[TlsState, ChainVerifier]:
        """Return the new state, and a verifier with only the CRLs of `crl_path`."""
        new = load(self._files, tls_1_2=self._tls_1_2)
        of_files = new.verifier
        if self._kept is not None:
            # A file that is only behind other servers' CRLs must not hold up a new certificate.
            new = new._replace(verifier=of_files.copy())
            in_use = [crl.der for crl in self.current.verifier.revocation_lists]
            new.verifier.use_newer(list_file.signed_by(in_use, of_files.authorities))
        new.check_dates(self._files.cert_path, self._now_ms())
        # An older CRL would accept clients again that were revoked since.
        of_files.check_not_older(self._of_files)
        return self._with_lists_kept(new, stamps), of_files

    def _announce(self, new: TlsState) -> None:
        _log.info(
            "new certificate files are in use",
            valid_until=dates.to_text(dates.to_ms(new.certificate.not_valid_after_utc)),
            serial=names.format_serial(new.certificate.serial_number),
            authorities=len(new.verifier.authorities),
            revocation_list=new.verifier.crl_number,
        )
        self._audit.note("new certificate files", **new.describe())
        for warning in new.warnings(self._now_ms()):
            _log.warning(warning)

    def _stamps(self) -> _Stamps:
        files = self._files
        paths = (files.cert_path, files.key_path, files.ca_cert_path, files.crl_path)
        return tuple(stamp(path) for path in paths)


def kept_lists(settings: ServerSettings, *, shared: bool) -> Path | None:
    """Return the file for the CRLs in use, if they are `shared` with other servers, or once were.

    A server that has left a cluster, or has taken a client's CRL, may have newer CRLs there than in
    its `crl_path`.
    """
    path = settings.storage.directory / KEPT_LISTS
    needed = settings.tls.crl_path is not None and (shared or os.path.exists(path))  # noqa: PTH110
    return path if needed else None


def use_kept(verifier: ChainVerifier, kept: Path) -> None:
    """Use the CRLs of the last run if they are newer, also expired ones: older CRLs would accept
    clients again that were revoked since."""
    try:
        verifier.use_newer(list_file.read(kept, verifier.authorities))
    except IdentityError as error:
        _log.error("the revocation lists of the last run are lost", reason=str(error))


def stamp(path: Path | None) -> Stamp | None:
    """Return values that change when a file is replaced; None if there is no file."""
    if path is None:
        return None
    try:
        found = path.stat()
    except OSError:
        return None
    # The ctime can't be set by programs; archives are unpacked with old mtimes.
    return found.st_mtime_ns, found.st_ino, found.st_size, found.st_ctime_ns
