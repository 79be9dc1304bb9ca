"""Where an identity's files are: in one directory, or in a read-only mount and a state directory.

A mount, such as a Kubernetes Secret, has the files that `ciphermq.identity.files` lists. A
Secret has no directories, so a file of a subdirectory may have a flat name, such as
``sealing.keys.json``. The state directory is writable, has the same layout, and holds only what has
changed. If both have a file, this is what applies::

    identity.toml, ca.crt, key.pem, key.pass    the mount's only
    cert.pem, tls-cert.pem      the newer one, but the state directory's only if it has the same key
                                and name as the mount's, and one of the mount's CAs has issued it
    crl.pem                     both, merged, for each of the mount's CAs
    trust.json                  both; if they trust different keys for a client, the mount's key
    sealing/, groups/           both

So an attacker who can write only to the state directory can't add a CA, replace a client's key that
the mount has pinned, or undo a revocation in the mount's CRL.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from cryptography import x509

from ciphermq._common import clock, disk, file_names, limits, system, textfile
from ciphermq._common.hints import shell_words
from ciphermq._common.presence import beneath, exists, is_dir, matching_if_permitted
from ciphermq.crypto.pki import certificate_file, crl_file, crl_merge, dates, names, pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import (
    CertificateError,
    CipherMQError,
    IdentityError,
    RevocationListStale,
    StoreError,
)
from ciphermq.identity import files
from ciphermq.identity.mounted_trust import MountedTrust
from ciphermq.identity.trust import TrustFile

STATE_VARIABLE: Final = "CIPHERMQ_STATE_HOME"

LOW_STATE_SPACE: Final = 4 * limits.MIB  # limit
"""The client warns if the state directory of a read-only identity has less free space than this."""

_GENERATION: Final = "..data"
"""The name of the symbolic link with which Kubernetes points to a volume's current content. Each
file in the volume is a link that leads through this one.
"""
_MEMORY_FILES: Final = Path("/proc/self/fd")
POSTDATED_CRL: Final = "postdated-crl.pem"
"""The file for CRLs that are *set aside*: stored but not in use, mostly because they are dated in
the future. Their revocations count anyway.
"""
_FETCHED_CRL: Final = "this identity fetches the broker's when it next connects"
_NEXT_CRL: Final = (
    "the broker sends the next one, after `ciphermq ca crl` has made it on the CA's machine"
)


class IdentityDirectory:
    """Locates and reads the files of the identity in `path`, without opening a private key.

    Attributes:
        path: The identity's directory.
        mounted: Whether `path` is read-only, so that changes go to a separate state directory.
        state: The directory for files that change. It is `path`, unless the identity is `mounted`.
        state_was_chosen: Whether the operator has chosen the state directory's location, by setting
            $CIPHERMQ_STATE_HOME.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        chosen = os.environ.get(STATE_VARIABLE, "").strip()
        self.state_was_chosen = bool(chosen)
        # An identity that still awaits its certificate has no state directory, so it never counts
        # as a read-only mount.
        certified = exists(path / files.CERTIFICATE)
        self.mounted = certified and (self.state_was_chosen or _is_mount(path))
        self.state = path
        self._name = ""
        if self.mounted:
            certificate = self.between_swaps(lambda: files.read_certificate(path))
            self._name = names.client_id_of(certificate)
            homes = [textfile.with_home(Path(chosen))] if chosen else _default_state_homes()
            places = [home.absolute() / state_name(certificate) for home in homes]
            # `os.path.exists` never raises. A state that can't be read is reported when it is used.
            self.state = next(filter(os.path.exists, places), places[0])

    # --- the mount ----------------------------------------------------------------------------

    def mounted_files(self, subdirectory: str) -> dict[str, Path]:
        """Return the files in the mount's `subdirectory` by name, or {} if there is no mount."""
        if not self.mounted:
            return {}
        # Kubernetes creates the top-level link for a new file only after it has swapped the
        # volume's content. So we look in the content directory itself.
        top = self.path / _GENERATION if self._generation() else self.path
        found = {each.name: each for each in matching_if_permitted(top / subdirectory, "[!.]*")}
        for each in matching_if_permitted(top, f"{subdirectory}.*"):
            found[each.name.removeprefix(f"{subdirectory}.")] = each
        return found

    def stamps(self) -> list[tuple[str, int, int]]:
        """Return values that change whenever any of the mount's files changes."""
        # Kubernetes updates a volume by replacing a single link, so that link is enough.
        paths = [self.path / _GENERATION] if self._generation() else sorted(self.path.iterdir())
        found = [(each, each.stat()) for each in paths if exists(each)]
        return [
            (path.name, status.st_ino, system.change_time_ns(path, status))
            for path, status in found
        ]

    def between_swaps[T](self, read: Callable[[], T]) -> T:
        """Call `read`, and repeat it if it failed because Kubernetes was updating the mount.

        During such an update, `read` may get an old certificate together with a new key.
        """
        while True:
            generation = self._generation()
            try:
                return read()
            except CipherMQError, OSError:
                if self._generation() == generation:
                    raise

    def _generation(self) -> Path | None:
        try:
            return (self.path / _GENERATION).readlink()
        except OSError:
            return None

    # --- the state directory ------------------------------------------------------------------

    def make_state(self) -> None:
        """Make the state directory if it is missing.

        Raises `IdentityNotWritten` if that fails.
        """
        if self.mounted:
            with disk.writing(self.state):
                disk.make_private_directory(self.state)

    def check_state(self) -> None:
        """Raise `IdentityError` if the state directory is unreadable, or not private."""
        if not self.mounted:
            return
        try:
            found = self.state.stat()
        except FileNotFoundError, NotADirectoryError:
            # A missing state directory has nothing to check. If it can't be created either, the
            # first write reports why.
            return
        except OSError as error:
            # The directory may hold pinned keys of other clients. If we treated it as empty, we
            # would trust any key for them.
            raise IdentityError(
                f"the state directory {self.state} can't be read ({error.strerror}): give this "
                f"user a place of its own in {STATE_VARIABLE}"
            ) from error
        # In a shared place such as /var/tmp, another user could have created the directory, and
        # written a trust file there that makes us trust false keys for other clients.
        if found.st_uid != system.user_id() or system.mode_of(self.state, found) & stat.S_IWOTH:
            raise IdentityError(
                f"the state directory {self.state} belongs to another user, or everybody can write "
                f"to it: give this user a place of its own in {STATE_VARIABLE}"
            )
        if found.st_mode & stat.S_ISGID:
            # Kubernetes' fsGroup makes a volume's files group-writable at each start. Undo that.
            for each in beneath(self.state, matching_if_permitted):
                with suppress(OSError):
                    mode = each.lstat().st_mode
                    if stat.S_ISREG(mode) and mode & stat.S_IWGRP:
                        each.chmod(stat.S_IMODE(mode) & ~stat.S_IWGRP)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock for changes of certificates and CRLs.

        Raises `IdentityError` if the state can't be written, also for an `OSError` in the block.
        """
        self.make_state()
        with disk.writing(self.state), disk.locked(self.state / files.LOCK):
            yield

    @contextmanager
    def locked_for_reading(self) -> Iterator[None]:
        """Like `locked`, but a read-only identity goes on without the lock if it can't be taken.

        Changes to the mount must take effect even when the state directory can't be written.
        """
        with ExitStack() as stack:
            try:
                stack.enter_context(self.locked())
            except IdentityError:
                if not self.mounted:
                    raise
            yield

    def trust(self) -> TrustFile:
        """Return the identity's trust file, merged with the mount's if the identity is mounted."""
        if not self.mounted:
            return TrustFile(self.path / files.TRUST)
        self.check_state()
        return MountedTrust(self.state / files.TRUST, self.path / files.TRUST, self._name)

    # --- certificates -------------------------------------------------------------------------

    def certificate(self, name: str = files.CERTIFICATE) -> x509.Certificate:
        """Return the identity's certificate, or the certificate in the file `name`.

        Raises `IdentityError` if it can't be read.
        """
        return self._certificate(name)[1]

    def certificate_file(self, name: str = files.CERTIFICATE) -> Path:
        """Return the path of the file from which the method `certificate` reads."""
        return self._certificate(name)[0]

    def _certificate(self, name: str) -> tuple[Path, x509.Certificate]:
        own_file, own = _in_use(self.path / name)
        if not self.mounted:
            return own_file, own
        if state_name(own) != self.state.name:
            raise CertificateError(
                f"{self.path / name} is now of another client or CA, whose state is not in "
                f"{self.state}: restart this process"
            )
        # If the state directory's certificate is missing or damaged, we use the mount's.
        with suppress(IdentityError):
            renewed_file, renewed = _in_use(self.state / name)
            if (
                renewed.public_key() == own.public_key()
                and names.client_id_of(renewed) == self._name
                and _rank(renewed) > _rank(own)
                and any(names.issued_by(renewed, each) for each in self._authorities())
            ):
                return renewed_file, renewed
        return own_file, own

    def store_certificate(
        self,
        certificate: x509.Certificate,
        second: x509.Certificate | None = None,
        *,
        replaces: x509.Certificate | None = None,
    ) -> None:
        """Store a renewed certificate, which the caller has checked.

        `second` is the separate certificate for TLS, if the identity has one. If `replaces` is
        given, nothing is stored unless `replaces` is still the current certificate. Raises as
        `locked` does.
        """
        with self.locked():
            if replaces is not None and self.certificate() != replaces:
                return
            for name, each in ((files.TLS_CERTIFICATE, second), (files.CERTIFICATE, certificate)):
                if each is not None:
                    certificate_file.replace(self.state / name, each)

    def _authorities(self) -> list[x509.Certificate]:
        return [names.load(der) for der in files.read_ca_certificates(self.path)]

    # --- CRLs ---------------------------------------------------------------------------------

    def crls(self) -> tuple[bytes, ...]:
        """Return the stored CRL to use for each CA, in DER."""
        own = files.read_crls(self.path)
        return tuple(crl.der for crl in self._merged_with_state(own)) or own

    def _merged_with_state(self, own: tuple[bytes, ...]) -> tuple[RevocationList, ...]:
        """Merge the mount's CRLs, `own`, with the state directory's CRLs.

        Returns an empty tuple if `own` should be used unchanged.
        """
        stored = self._crls_of_state()
        if not stored or stored == own:
            return ()
        authorities = self._authorities()
        mounted = crl_file.signed_by(own, authorities)
        if len(mounted) < len(own):
            # One of the mount's CRLs is not signed by a trusted CA. We don't merge, and the code
            # that loads that CRL reports the error.
            return ()
        return crl_merge.merge(crl_file.signed_by(stored, authorities), mounted, clock.now_ms())

    def set_aside_crls(self) -> list[RevocationList]:
        """Return the CRLs that are stored but not in use, such as those dated in the future.

        Some of them may be older than the CRLs in use.
        """
        found = []
        for path in dict.fromkeys((self.path / POSTDATED_CRL, self.state / POSTDATED_CRL)):
            found += crl_file.read(path, self._authorities()) if exists(path) else []
        if self.mounted:
            merged = self._merged_with_state(files.read_crls(self.path))
            found += [each for crl in merged for each in crl.set_aside]
        return found

    def store_due_crls(self) -> None:
        """Begin to use the stored CRLs that were dated in the future, once their date has come.

        A CRL may have looked postdated only because this machine's clock was behind, and the broker
        may never send it again.
        """
        if not (aside := self.set_aside_crls()):
            return
        stored = self.crls()
        used = crl_file.signed_by(stored, self._authorities())
        for crl in crl_merge.merge(used, aside, clock.now_ms()):
            if crl.der not in stored:
                with suppress(IdentityError, StoreError, RevocationListStale):
                    self.store_crl(crl)

    def _crls_of_state(self) -> tuple[bytes, ...]:
        if self.mounted:
            with suppress(IdentityError, OSError):
                return files.read_crls(self.state)
        return ()

    def store_crl(self, crl: RevocationList) -> None:
        """Store a verified CRL that is in use.

        Raises `RevocationListStale` if it is older than one seen before, and as `locked` does.
        """
        with self.locked():
            store_crl(self.state, crl, self.trust())

    def copy_mounted_crls(self) -> None:
        """Copy the mount's newer CRLs to the state directory, if that can be written.

        The trust file records the highest CRL number seen, and refuses older CRLs. Without this
        copy, rolling the mount back to an older CRL would leave this identity with no usable one.
        """
        if self.mounted and self.crls() != self._crls_of_state():
            with suppress(IdentityError), self.locked():
                for crl in self._merged_with_state(files.read_crls(self.path)):
                    _set_aside(self.state, crl.set_aside)
                text = _crl_text(self.crls())
                disk.write_file(self.state / files.CRL, text, mode=disk.PUBLIC, replace=True)

    @contextmanager
    def crl_file(self, crls: Sequence[bytes] | None = None) -> Iterator[Path]:
        """Yield the path of a file that contains `crls`, by default the newest stored CRLs.

        OpenSSL can read CRLs only from a file.
        """
        wanted = self.crls() if crls is None else crls
        if set(wanted) == set(files.read_crls(self.path)):
            yield self.path / files.CRL
        elif set(wanted) == set(self._crls_of_state()):
            yield self.state / files.CRL
        elif is_dir(_MEMORY_FILES) and (descriptor := system.memory_file(files.CRL)) is not None:
            # A container may have no writable directory at all, so we use a file in memory.
            with os.fdopen(descriptor, "wb") as memory:
                memory.write(_crl_text(wanted))
                memory.flush()
                yield _MEMORY_FILES / str(memory.fileno())
        else:
            with system.temporary_directory("ciphermq-") as directory:
                copy = Path(directory, files.CRL)
                copy.write_bytes(_crl_text(wanted))
                yield copy

    # --- health -------------------------------------------------------------------------------

    def revocation(self) -> CertificateError | None:
        """Return an error if the identity's CRLs revoke one of its own certificates, or else None.

        CRLs that none of the identity's CAs has signed are ignored.
        """
        verifier = ChainVerifier(files.read_ca_certificates(self.path))
        for der in self.crls():
            with suppress(RevocationListStale):
                verifier.use_crl(der)
        verifier.merge(self.set_aside_crls(), clock.now_ms())
        own = [name for name in files.CERTIFICATES if exists(self.path / name)]
        try:
            for name in own:
                verifier.check_not_revoked(self.certificate(name))
        except CertificateError as error:
            return error
        return None

    def certificate_warnings(self, now_ms: int) -> list[str]:
        """Return warnings for the identity's own certificates that expire soon, or have expired."""
        certificate = self.certificate()
        name = names.client_id_of(certificate)
        own = {f"the certificate of {name!r}": certificate}
        if exists(self.path / files.TLS_CERTIFICATE):
            own[f"the certificate of {name!r} for TLS"] = self.certificate(files.TLS_CERTIFICATE)
        return [
            f"{warning}: have its CA renew it (`ciphermq identity renew {shell_words(name)}`)"
            for title, each in own.items()
            if (warning := dates.certificate_warning(each, title, now_ms))
        ]

    def warnings(
        self, now_ms: int, *, needs_crl: bool = True, connecting: bool = False
    ) -> list[str]:
        """Return warnings about whatever expires soon, has expired, or is missing.

        With `connecting`, the client is about to connect. If its CA renews automatically, the
        warnings about its own certificates and its CRLs are then left out, because connecting may
        renew those.
        """
        authorities, own = self._authorities(), self.certificate_warnings(now_ms)
        found = [dates.certificate_warning(one, "the CA", now_ms) for one in authorities]
        found.append(self.state_warning())
        try:
            lists = [RevocationList(der, authorities) for der in self.crls()]
        except RevocationListStale as error:
            return [*own, *filter(None, found), str(error)]
        if needs_crl and not lists:
            found.append("there is no CRL (crl.pem), so no certificate can be checked")
        renews = any(crl.grace_days is not None for crl in lists)
        if renews and connecting:
            return [*filter(None, found)]
        found += [crl.warning(now_ms, _FETCHED_CRL if renews else _NEXT_CRL) for crl in lists]
        return [*own, *filter(None, found)]

    def moved_keys_warning(self) -> str | None:
        """Return a warning if the identity's decryption keys are missing, or else None.

        This is meant for an identity that rotates its keys on a schedule. ``ciphermq identity
        mount`` moves such an identity's keys to a state directory.
        """
        if exists(self.state / files.SEALING) or self.mounted_files(files.SEALING):
            return None
        return (
            f"{self.state} has no sealing keys. If `ciphermq identity mount --state DIR` has moved "
            f"them, set {STATE_VARIABLE} to that DIR. If no program uses this copy of the "
            "identity any more, delete the copy"
        )

    def state_warning(self) -> str | None:
        """Return a warning if a mount's state directory is read-only or nearly full, or None."""
        if not self.mounted:
            return None
        try:
            place = next(each for each in (self.state, *self.state.parents) if exists(each))
            writable = is_dir(place) and os.access(place, os.W_OK | os.X_OK)
            free = shutil.disk_usage(place).free
        except OSError:
            writable, free = False, 0
        if writable and free >= LOW_STATE_SPACE:
            return None
        fault = f"has only {free} bytes free" if writable else "can't be written"
        return (
            f"the state directory {self.state} {fault}: without it, {self._name!r} can't pin new "
            f"clients or store renewed certificates, CRLs and keys. Repair it, or set "
            f"{STATE_VARIABLE}"
        )


def store_crl(path: Path, crl: RevocationList, trust: TrustFile | None = None) -> bool:
    """Store a verified CRL in the directory `path`. The caller holds the directory's lock.

    `crl` must already be in use by a verifier, or be the newest CRL of its CA.

    Returns False if the directory already has a newer CRL. Raises `RevocationListStale` if `crl` is
    older than one that `trust` has seen. By default, `trust` is the trust file in `path`.
    """
    return _store(path, crl, trust or TrustFile(path / files.TRUST), [crl], clock.now_ms())


def import_crl(path: Path, crl: RevocationList, now_ms: int) -> None:
    """Store a CRL as `store_crl` does, but without assuming that it is in use.

    A CRL that has expired or is dated in the future doesn't replace a valid one. It can still be
    stored, in a separate file for unused CRLs.
    """
    _store(path, crl, TrustFile(path / files.TRUST), [], now_ms)


def _store(
    path: Path, crl: RevocationList, trust: TrustFile, used: list[RevocationList], now_ms: int
) -> bool:
    trust.check_crl(crl.latest)
    lowest = trust.lowest_crl_number(crl.issuer_sha256)
    # An operator may have copied a newer CRL here by hand. Until that CRL is loaded, the trust file
    # doesn't know its number. So we also merge with the CRLs on disk.
    stored = files.crls_of(path, crl.issuer)
    known = [each for each in (*stored, *crl.parts) if each.number >= lowest]
    (merged,) = crl_merge.merge((each for each in used if each.number >= lowest), known, now_ms)
    _set_aside(path, merged.set_aside)
    if merged.der != crl.der and any(merged.der == each.der for each in stored):
        return False
    # Write the CRL before recording its number in the trust file. If we crashed with only the
    # number stored, every later start would refuse the CRL on disk as a rollback. A missing number
    # is harmless: the next start records it.
    files.write_crls(path, merged)
    trust.note_crl(merged)
    return True


def _set_aside(path: Path, crls: Sequence[RevocationList]) -> None:
    """Add CRLs of one CA to the file of stored but unused CRLs in the directory `path`."""
    if not crls:
        return
    ders = files.read_crls(path, POSTDATED_CRL)
    own = crl_file.signed_by(ders, [crls[0].issuer])
    others = [der for der in ders if all(der != each.der for each in own)]
    kept = (*others, *(each.der for each in crl_merge.without_redundant([*own, *crls])))
    if kept != ders:
        disk.write_file(path / POSTDATED_CRL, _crl_text(kept), mode=disk.PUBLIC, replace=True)


def _is_mount(path: Path) -> bool:
    """Return whether `path` can't be written, or has the layout of a Kubernetes Secret."""
    return (
        not os.access(path, os.W_OK)
        # For root, `os.access` ignores the mode.
        or not system.mode_of(path, path.stat()) & stat.S_IWUSR
        or (path / _GENERATION).is_symlink()
        or bool(matching_if_permitted(path, f"{files.SEALING}.*.key"))
    )


def _default_state_homes() -> list[Path]:
    chosen = Path(os.environ.get("XDG_STATE_HOME", ""))
    # The XDG specification says to ignore a relative path. A container's user may have no home.
    bases = [chosen] if chosen.is_absolute() else system.state_homes()
    return [Path("/", base, "ciphermq", "identities") for base in bases]


def state_name(certificate: x509.Certificate) -> str:
    """Return the name of the identity's state directory.

    The name differs for each client of each CA, and survives renewals and new keys. The hash covers
    the client's name too, because some file systems ignore case.
    """
    name = names.client_id_of(certificate)
    issuer_key = b""
    with suppress(x509.ExtensionNotFound):
        found = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        issuer_key = found.value.key_identifier or b""
    digest = sha256(name.encode() + b"\0" + certificate.issuer.public_bytes() + issuer_key)
    return file_names.escaped(f"{name}-{digest.hexdigest()[:16]}")


def _in_use(path: Path) -> tuple[Path, x509.Certificate]:
    path = certificate_file.in_use(path, clock.now_ms())
    return path, files.read_certificate(path.parent, path.name)


def _rank(certificate: x509.Certificate) -> tuple[bool, bool, int, int]:
    """Return a sort key for choosing among certificates for the same key. The best sorts highest.

    A valid certificate is best. Next is an expired one, with which the client can still ask for a
    renewal, and last is one that is not valid yet. Among equals, the newer certificate wins.
    """
    (begin_ms, end_ms), now_ms = dates.validity_ms(certificate), clock.now_ms()
    return begin_ms <= now_ms, end_ms >= now_ms, begin_ms, end_ms


def _crl_text(crls: Sequence[bytes]) -> bytes:
    return b"".join(pem.block("X509 CRL", der) for der in crls)
