"""The file in the data directory that caches the CRLs from other servers and from clients."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki import crl_file
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import IdentityError
from ciphermq.server.settings import ServerSettings

CRL_CACHE: Final = "revocation-lists.pem"

_log = get_logger("server")


def crl_cache_path(settings: ServerSettings, *, shared: bool) -> Path | None:
    """Return the cache's path if CRLs are `shared` with other servers, or if the cache exists.

    A server that has left a cluster, or has adopted a client's CRL, may have newer CRLs there than
    in its `crl_path`.
    """
    path = settings.storage.directory / CRL_CACHE
    needed = settings.tls.crl_path is not None and (shared or os.path.exists(path))  # noqa: PTH110
    return path if needed else None


def use_cached_crls(verifier: ChainVerifier, cache: Path) -> None:
    """Use the cached CRLs if they are newer, even expired ones, or the others are postdated.

    Older CRLs would accept clients again that were revoked since.
    """
    try:
        for crl in crl_file.read(cache, verifier.authorities):
            if not verifier.use_newer([crl]):
                verifier.fall_back(crl, now_ms())
    except IdentityError as error:
        _log.error("the cached CRLs can't be read", reason=str(error))
