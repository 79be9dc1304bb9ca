"""The file in the data directory that caches the CRLs from other servers and from clients.

When certificates renew themselves (self-renewal), every CRL arrives from a client or another
server, so losing the cache would lose revocations. The cache therefore has a copy outside the data
directory.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from ciphermq._common import textfile
from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki import crl_file, pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import IdentityError
from ciphermq.server.settings import ServerSettings
from ciphermq.server.storage.marker import outer_paths

CRL_CACHE: Final = "revocation-lists.pem"

_log = get_logger("server")


def copy_paths(settings: ServerSettings, config: Path | None) -> list[Path]:
    """Return where the CRL cache's copy outside the data directory may be, best place first."""
    if config is None or settings.tls.crl_path is None:
        return []
    return [path.with_suffix(".crls") for path in outer_paths(settings, config)]


def crl_cache_path(settings: ServerSettings, config: Path | None, *, shared: bool) -> Path | None:
    """Return the CRL cache's path, or None if this server needs no cache.

    A cache is needed if CRLs are `shared` with other servers. It is also needed if a cache file
    exists already, in the data directory or as a spare copy outside it. Such a file may have newer
    CRLs than `tls.crl_path`, because the server was once in a cluster or has accepted a CRL from a
    client.
    """
    path = settings.storage.directory / CRL_CACHE
    exists = any(map(os.path.exists, [path, postdated_path(path), *copy_paths(settings, config)]))
    return path if settings.tls.crl_path is not None and (shared or exists) else None


def use_cached_crls(
    verifier: ChainVerifier, cache: Path, copies: Sequence[Path], now: int | None = None
) -> None:
    """Merge into `verifier` the CRLs that the server cached before it last stopped."""
    now = now_ms() if now is None else now
    verifier.resume(_read([cache, *filter(os.path.exists, copies)], verifier), now)
    aside = filter(os.path.exists, map(postdated_path, [cache, *copies]))
    verifier.merge(_read(aside, verifier), now)


def _read(paths: Iterable[Path], verifier: ChainVerifier) -> list[RevocationList]:
    found = []
    for path in paths:
        try:
            found += crl_file.read(path, verifier.authorities)
        except IdentityError as error:
            _log.error("the cached CRLs can't be read", reason=str(error))
    return found


def write_copy(copies: Sequence[Path], crls: Sequence[RevocationList]) -> None:
    """Write `crls` to the first path in `copies` that can be written.

    A failure is logged and not raised. It is a warning if an existing copy can't be updated, and
    only a debug line if a new copy can't be created. In the second case a warning would be a
    duplicate: the broker already warns at its start if it can write to none of these directories
    (see `storage.marker`).
    """
    for path in copies:
        try:
            crl_file.write(path, crls)
        except IdentityError as error:
            log = _log.warning if os.path.exists(path) else _log.debug  # noqa: PTH110
            log("a copy of the cached CRLs can't be written", reason=str(error))
        else:
            return


def write_set_aside(cache: Path, copies: Sequence[Path], crls: Sequence[RevocationList]) -> None:
    """Store the CRLs that are kept but not in use, such as CRLs that are dated in the future.

    `crls` are the CRLs in use, and each lists its CA's unused CRLs in its attribute `set_aside`.
    The revocations in unused CRLs apply too. Raises `IdentityError`.
    """
    if aside := [each for crl in crls for each in crl.set_aside]:
        write_copy([postdated_path(path) for path in copies], aside)
        crl_file.write(postdated_path(cache), aside)


def postdated_path(cache: Path) -> Path:
    """Return the file for CRLs that are kept but not in use, such as those dated in the future."""
    return cache.with_name(cache.name + ".postdated")


def add_cached_crls(target: Path, settings: ServerSettings, config: Path) -> None:
    """Update the CRLs in the file `target` wherever the broker's cache has newer ones.

    The cache may also hold CRLs that are not in use, such as those dated in the future. They are
    written to `postdated_path(target)`. Raises `IdentityError` or `OSError`.
    """
    if (cache := crl_cache_path(settings, config, shared=False)) is None:
        return
    authorities = pem.blocks("CERTIFICATE", textfile.read_pem(settings.tls.ca_cert_path))
    verifier = ChainVerifier(authorities)
    verifier.merge((), now_ms(), used=crl_file.read(target, verifier.authorities))
    before = verifier.revocation_lists
    use_cached_crls(verifier, cache, copy_paths(settings, config))
    if verifier.revocation_lists is not before:
        crl_file.write(target, verifier.revocation_lists)
    if aside := [each for crl in verifier.revocation_lists for each in crl.set_aside]:
        crl_file.write(postdated_path(target), aside)
