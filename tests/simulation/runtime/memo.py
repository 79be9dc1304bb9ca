"""Remembers the results of pure functions, so that the same files are not verified in every run.

A function runs for each input that this process has not seen, and for each that it refuses. Nothing
that makes a key, or seals, signs, verifies or opens a message, is remembered.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime
from typing import Any, Final
from unittest.mock import patch

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq.crypto.keystore import keys
from ciphermq.crypto.pki import crl, names
from ciphermq.crypto.pki.verify import ChainVerifier

_MOST_RESULTS: Final = 512
_MISSING: Final[Any] = object()


class Memo[T]:
    """The results that were used last."""

    def __init__(self) -> None:
        self._results: dict[Hashable, T] = {}

    def get(self, key: Hashable, compute: Callable[[], T]) -> T:
        """The result for `key`. An exception of `compute` is not remembered."""
        results = self._results
        # Each step is atomic, because tests outside the simulation call this from real threads.
        result: T = results.pop(key, _MISSING)
        if result is _MISSING:
            result = compute()
        results[key] = result
        if len(results) > _MOST_RESULTS:
            results.pop(next(iter(results.copy())), None)
        return result


def _arguments(*arguments: Hashable) -> Hashable:
    return arguments


def _crl_and_authorities(
    signed: x509.CertificateRevocationList, authorities: Sequence[x509.Certificate]
) -> Hashable:
    return signed.public_bytes(Encoding.DER), *authorities


def _path_and_validity(verifier: ChainVerifier, leaf: x509.Certificate, at: datetime) -> Hashable:
    """The time matters to a path only by which certificates are valid then."""
    return tuple(
        (each, each.not_valid_before_utc <= at, at <= each.not_valid_after_utc)
        for each in (leaf, *verifier.authorities)
    )


_PURE: Final[tuple[tuple[object, str, Callable[..., Hashable], Memo[Any]], ...]] = (
    (names, "issued_by", _arguments, Memo()),
    (crl, "_signer", _crl_and_authorities, Memo()),
    (ChainVerifier, "_anchor_of", _path_and_validity, Memo()),
    (keys, "load_private", _arguments, Memo()),
    (keys, "public_bytes", _arguments, Memo()),
)
"""Each function's owner and name, what its result depends on, and its results."""


def _remembering[T](
    function: Callable[..., T], key: Callable[..., Hashable], memo: Memo[T]
) -> Callable[..., T]:
    return lambda *arguments: memo.get(key(*arguments), lambda: function(*arguments))


@contextmanager
def memoised() -> Iterator[None]:
    """Let the product's checks of the CA's signatures, and its parser of keys, remember."""
    with ExitStack() as stack:
        for owner, name, key, memo in _PURE:
            stack.enter_context(
                patch.object(owner, name, _remembering(getattr(owner, name), key, memo))
            )
        yield
