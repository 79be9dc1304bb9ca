"""Reloads the files of the ``[tls]`` section while the server runs.

`TlsReloader` holds the present `TlsState`, and all other parts ask it. The listeners ask for the
TLS context of each new handshake, and the acceptor and the key directory ask for the verifier. New
files are read and checked completely before they replace the present state in one assignment. If
anything is wrong with them, the present state stays. So files can be replaced at any time and in
any order: an incomplete change is refused, and the next check finds the rest. Each reload makes a
new context, because an `SSLContext` can't remove a CA.

A newer CRL is the exception. It takes effect even if other files are wrong, since a revoked
client must not stay connected because of them.

A server that shares CRLs with other servers (`CrlSharing`) may use newer CRLs than those in
`crl_path`, a file that it can't write. So it writes the CRLs in use to a cache file (`crl_cache`).
The next start needs that file, and so does the TLS context, because OpenSSL reads CRLs only from
files. If the cache can't be written, only our own verifier has the newer CRLs, and a revoked client
is refused just after its handshake.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from ciphermq._common.clock import SteadyClock
from ciphermq._common.telemetry import Counters, get_logger
from ciphermq.audit.trail import AuditTrail, NoTrail
from ciphermq.crypto.pki import crl_file, crl_merge, dates, names
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.tls import ignore_dates
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import CipherMQError, IdentityError
from ciphermq.server.certificates.crl_cache import (
    CRL_CACHE,
    use_cached_crls,
    write_copy,
    write_set_aside,
)
from ciphermq.server.certificates.reloader import Reloader, Stamp, stamp
from ciphermq.server.certificates.tls_state import (
    TlsState,
    certificate_in_use,
    load,
    make_context,
)
from ciphermq.server.settings import TlsSection

_Stamps = tuple[Stamp | None, ...]

_SETTLE: Final = 0.2
"""Seconds to wait for the remaining files when a person or program replaces several of them."""

_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d UTC")
"""A date in an error message, as `dates.to_text` writes it."""

_log = get_logger("server")


class TlsReloader(Reloader):
    """Holds the current `TlsState`, and replaces it when the certificate files change."""

    def __init__(
        self,
        files: TlsSection,
        *,
        tls_1_2: bool = False,
        now_ms: Callable[[], int],
        audit: AuditTrail | None = None,
        cache: Path | None = None,
        copies: Sequence[Path] = (),
        renewed: Path | None = None,
    ) -> None:
        """Read the certificate files. Raises the same errors as `tls_state.load`.

        Changes are recorded in `audit`. `cache` is the file for the CRLs in use (see
        `crl_cache_path`), and `copies` are the possible paths of a spare copy of that file (see
        `copy_paths`). `renewed` is the file for a renewed certificate (see
        `tls_state.renewed_path`).
        """
        super().__init__("the certificate files")
        self._audit = audit or NoTrail()
        self._files = files
        self._renewed = renewed
        self.ignores_dates = False
        """Whether OpenSSL was ever told to ignore the dates of certificates, so that expired
        clients can connect to renew theirs. If so, `renewal.admission` checks the dates instead.
        """
        self._tls_1_2 = tls_1_2
        self._now_ms = now_ms
        self._steady = SteadyClock()
        self._started_ms = self._steady()
        # Note the files' sizes and times before reading, so that a file that is replaced during the
        # read looks new at the next check.
        self._seen = self._stamps()
        state = load(files, tls_1_2=tls_1_2, renewed=renewed)
        self._file_verifier = state.verifier
        """A verifier with only the CRLs from the file `crl_path`, and none from clients or other
        servers.
        """
        self._cache = cache
        self._copies = copies
        self._on_disk: tuple[RevocationList, ...] = ()
        self._cache_failure: str | None = None
        self._changing = asyncio.Lock()
        if cache is not None:
            state = state._replace(verifier=state.verifier.copy())
            use_cached_crls(state.verifier, cache, copies, now_ms())
        self.current = self.previous = state
        self.counters = Counters("tls_reloads", "tls_reloads_failed", "clients_shut_out")

    # --- present state ------------------------------------------------------------------------

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for a handshake that begins now."""
        state = self.current
        if state.verifier.renews:
            self.ignores_dates = True
            ignore_dates(state.context)
        return state.context

    def verifier(self) -> ChainVerifier:
        """Return the verifier of certificates and signatures."""
        return self.current.verifier

    def warnings(self, now_ms: int) -> list[str]:
        """Return warnings for the operator about the current certificates and CRLs."""
        return self.current.warnings(now_ms, (self._steady() - self._started_ms) / 1000)

    def check_client(self, certificate: bytes, context: ssl.SSLContext) -> None:
        """Raise `CertificateError` if a client must be refused although its handshake succeeded.

        `certificate` is the client's certificate (DER), and `context` is the handshake's context.
        """
        current = self.current
        current.check_client(certificate)
        # Check revocation again. The handshake may have begun before the certificate files were
        # replaced, and ended after the existing connections were checked against the new files.
        # Also, a newer CRL may be in use that OpenSSL's context doesn't contain.
        current.recheck(certificate, issuer=context is not current.context)

    # --- CRLs from other servers and from clients ---------------------------------------------

    async def adopt(
        self, crls: Iterable[RevocationList], *, client: str = "", store: Path | None = None
    ) -> bool:
        """Merge `crls` with the CRLs in use; return whether a CRL or a revocation has changed.

        `client` is the client that sent the CRLs, or empty if another server did. If this object
        has no cache file for CRLs yet, it uses the path `store` from now on.
        """
        async with self._changing:
            verifier = self.current.verifier
            of_files = verifier.copy() if self._file_verifier is verifier else self._file_verifier
            before = _in_effect(verifier)
            if not verifier.merge(crls, self._now_ms()):
                return False
            self._file_verifier, self._cache = of_files, self._cache or store
        if changed := _in_effect(verifier) != before:
            self._log_adopted(verifier.crl_number, client)
        await self.cache_crls()
        return changed

    def _log_adopted(self, number: int, client: str) -> None:
        if client:
            self._audit.note("new revocation list", revocation_list=number, by=client)
        else:
            _log.info("a newer CRL of another server is in use", number=number)
            self._audit.note("new revocation list", revocation_list=number)

    async def cache_crls(self) -> None:
        """Write the CRLs in use to the cache and load them into the TLS context, if necessary."""
        async with self._changing:
            state = self.current
            if self._on_disk == state.in_context == state.verifier.revocation_lists:
                return
            self.current = await asyncio.to_thread(
                self._with_crls_cached, state, self._seen if self._refused is None else ()
            )

    def _with_crls_cached(self, state: TlsState, stamps: _Stamps) -> TlsState:
        """Write the CRLs in use to the cache file; return `state` with them in its TLS context.

        Building a context reads the certificate files again. `stamps` are the sizes and times that
        the files had when `state` was read. If the files have changed since, nobody has checked the
        new ones, so `state` is returned with its old context. The same happens if the cache can't
        be written.
        """
        crls = state.verifier.revocation_lists
        if self._cache is None:
            return state
        write_copy(self._copies, crls)
        try:
            # Some CRLs are kept but not in use, such as those dated in the future. Write them to
            # their own file before overwriting the cache. One of them may have been in use until
            # now, and the old cache then holds its only copy on disk.
            write_set_aside(self._cache, self._copies, crls)
            crl_file.write(self._cache, crls)
            self._on_disk = crls
            if state.in_context != crls and self._stamps() == stamps:
                context = make_context(state.files, self._cache, self._tls_1_2)
                if self._stamps() == stamps:
                    state = state._replace(context=context, in_context=crls)
        except CipherMQError as error:
            if str(error) != self._cache_failure:
                _log.error("the CRLs in use can't be cached", reason=str(error))
            self._cache_failure = str(error)
        else:
            self._cache_failure = None
        return state

    # --- reloading ----------------------------------------------------------------------------

    async def _reload_if_new(self, *, requested: bool) -> bool:
        async with self._changing:
            return await self._reload(requested=requested)

    async def _reload(self, *, requested: bool) -> bool:
        self.previous = self.current
        # Use a thread, because the files may be on a disk that hangs.
        stamps = await asyncio.to_thread(self._stamps)
        same = stamps == self._seen and not requested
        # Skip unchanged files, unless a stored CRL is now due to come into use, or the files were
        # refused last time. The cause of a refusal (permissions, clock or disk) may have been
        # repaired since.
        if same and self._refused is None and not self._has_due_crl():
            return False
        self._seen = stamps
        try:
            new, of_files = await asyncio.to_thread(self._load, stamps)
        except Exception as error:  # noqa: BLE001  (whatever it is, the old files work)
            reason = str(error) or repr(error)
            if not (same and self._was_refused_for(reason)):
                # The certificate and its key are two files, and only one may have been replaced so
                # far. So wait a moment before reporting the failure.
                await asyncio.sleep(_SETTLE)
                if await self._changed_meanwhile(stamps):
                    return False
                self._refuse(reason)
            return await self._use_newer_crls()
        if await self._changed_meanwhile(stamps):
            return False
        self.current, self._file_verifier, self._refused = new, of_files, None
        self.counters.add("tls_reloads")
        self._log_reload(new)
        return True

    def _has_due_crl(self) -> bool:
        """Whether the CRL in use should now be replaced by one that has become valid meanwhile.

        The replacement can be a CRL in the file `crl_path`, or a CRL that the verifier has kept for
        later because, for example, it was dated in the future.
        """
        in_use = self.current.verifier.revocation_lists
        return (
            crl_merge.merge(in_use, self._file_verifier.revocation_lists, self._now_ms()) != in_use
        )

    def _was_refused_for(self, reason: str) -> bool:
        """Return whether the last refusal had the same cause as `reason`.

        Some reasons quote the clock, so their text changes every minute although the files have
        not changed. So the comparison ignores dates.
        """
        return self._refused is not None and _DATE.sub("", reason) == _DATE.sub("", self._refused)

    def _refuse(self, reason: str) -> None:
        self._refused = reason
        self.counters.add("tls_reloads_failed")
        _log.error(
            "the new certificate files were not loaded, and the old ones stay in use",
            reason=reason,
        )
        self._audit.note("new certificate files refused", reason=reason)

    async def _use_newer_crls(self) -> bool:
        """Take any newer CRLs from `crl_path`, even though reloading the other files has failed.

        Only CRLs that the current CAs have signed count. Returns whether anything has changed.
        """
        verifier = self.current.verifier
        found = await asyncio.to_thread(self._crls_in_file, verifier)
        before = _in_effect(verifier)
        verifier.merge(found, self._now_ms())
        changed = _in_effect(verifier) != before
        await asyncio.to_thread(self._keep_for_restart, verifier, found)
        if changed:
            number = verifier.crl_number
            _log.warning("the newer CRL is used although the reload failed", number=number)
            self._audit.note("new revocation list", revocation_list=number)
        return changed

    def _crls_in_file(self, verifier: ChainVerifier) -> list[RevocationList]:
        path = self._files.crl_path
        try:
            return crl_file.read(path, verifier.authorities) if path is not None else []
        except IdentityError:
            return []  # the failed reload has already logged this error

    def _keep_for_restart(self, verifier: ChainVerifier, in_file: Sequence[RevocationList]) -> None:
        """Save the CRLs for the next start, if the file `crl_path` alone wouldn't restore them.

        Does nothing if the server has a CRL cache, because the CRLs are then saved anyway.
        """
        crls = verifier.revocation_lists
        if self._cache is not None or self._renewed is None:
            return
        if any(crl.set_aside for crl in crls) or _waiting(in_file, verifier):
            with suppress(IdentityError):
                write_set_aside(cache := self._renewed.with_name(CRL_CACHE), (), crls)
                crl_file.write(cache, crls)

    async def _changed_meanwhile(self, stamps: _Stamps) -> bool:
        """Whether the certificate files changed during this reload; if so, schedule another one."""
        if await asyncio.to_thread(self._stamps) == stamps:
            return False
        self._seen = ()  # so that any files look new at the next check
        asyncio.get_running_loop().call_later(_SETTLE, self._woken.set)
        return True

    def _load(self, stamps: _Stamps) -> tuple[TlsState, ChainVerifier]:
        """Read the certificate files; return the new state and a second verifier.

        The second verifier has only the CRLs from the file `crl_path`, and none from clients or
        other servers.
        """
        new = load(self._files, tls_1_2=self._tls_1_2, renewed=self._renewed)
        of_files, now_ms = new.verifier, self._now_ms()
        # Without a CRL cache, check the files' own dates now. A server with a cache may be using
        # newer CRLs than those in the file `crl_path`, so an expired CRL in that file must not stop
        # the reload. Such a server checks the dates only below, after the CRLs in use have been
        # merged in.
        if self._cache is None:
            new.check_dates(self._files.cert_path, now_ms)
        new = new._replace(verifier=of_files.copy())
        new.verifier.resume(self.current.verifier.revocation_lists, now_ms)
        new.check_dates(self._files.cert_path, now_ms)
        for crl in _waiting(of_files.revocation_lists, new.verifier):
            crl.check_current(now_ms, skew=0)
        # Refuse an older CRL, which would readmit clients that were revoked since.
        of_files.check_not_older(self._file_verifier if self._cache else self.current.verifier)
        self._keep_for_restart(new.verifier, of_files.revocation_lists)
        return self._with_crls_cached(new, stamps), of_files

    def _log_reload(self, new: TlsState) -> None:
        _log.info(
            "new certificate files are in use",
            valid_until=dates.to_text(dates.to_ms(new.certificate.not_valid_after_utc)),
            serial=names.format_serial(new.certificate.serial_number),
            authorities=len(new.verifier.authorities),
            revocation_list=new.verifier.crl_number,
        )
        self._audit.note("new certificate files", **new.describe())
        for warning in self.warnings(self._now_ms()):
            _log.warning(warning)

    def _stamps(self) -> _Stamps:
        files = self._files
        paths = (files.cert_path, files.key_path, files.ca_cert_path, files.crl_path)
        # Also stamp the certificate file that should be in use now. That choice can change although
        # no file does, for example when a renewed certificate becomes valid.
        in_use = certificate_in_use(files, self._renewed)
        return tuple(stamp(path) for path in (*paths, self._renewed, in_use))


def _in_effect(verifier: ChainVerifier) -> list[tuple[bytes, frozenset[int]]]:
    """Return the CRLs and revoked serials that apply now, without CRLs that are not valid yet."""
    return [(crl.der, crl.serials) for crl in verifier.revocation_lists]


def _waiting(crls: Iterable[RevocationList], verifier: ChainVerifier) -> list[RevocationList]:
    """Return those `crls` that `verifier` doesn't use although their numbers are high enough.

    The verifier passes over such a CRL because of its dates, for example if it is dated in the
    future.
    """
    return [
        crl
        for crl in crls
        if crl.der != (own := verifier.crl_of(crl.issuer)).der and crl.number >= own.number
    ]
