"""The TLS contexts that the product gets in a simulation: OpenSSL's, or those of a stand-in.

The product builds both kinds from its real files. Both compare the dates of certificates and CRLs
with the machine's virtual clock, since OpenSSL knows only the real one.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from ciphermq._common import clock
from ciphermq.crypto.pki import pem
from ciphermq.crypto.pki.tls import NO_CHECK_TIME
from ciphermq.transport import tls
from simulation.runtime.memo import Memo
from simulation.runtime.tls_stand_in import StandInConnection
from simulation.runtime.tls_trust import Refusal, TrustStore, tls_error

_LATE_ALERT: Final = b"\xffsimulated alert:"
"""Begins an alert that is sent as data, because Python can't make OpenSSL send one."""

_loadable: Final[Memo[None]] = Memo()
"""The contents of files that OpenSSL has loaded."""


@contextmanager
def simulated_tls(*, real: bool) -> Iterator[None]:
    """Let the product make contexts of OpenSSL if `real`, and otherwise those of the stand-in."""
    module = SimpleNamespace(**vars(ssl))
    module.SSLContext = _DatedContext if real else StandInContext
    with patch.object(tls, "ssl", module):
        yield


def _refusal(context: Any, server_name: str | None, certificate: bytes) -> Refusal | None:
    trust: TrustStore = context.trust
    with_crl = bool(context.verify_flags & ssl.VERIFY_CRL_CHECK_LEAF)
    now_ms = None if context.verify_flags & NO_CHECK_TIME else clock.now_ms()
    return trust.refusal(certificate, server_name=server_name, with_crl=with_crl, now_ms=now_ms)


class StandInContext:
    """Stands for `ssl.SSLContext`. OpenSSL still loads each new file once, and may refuse it."""

    def __init__(self, side: int) -> None:
        self.options = 0
        self.verify_flags = ssl.VERIFY_DEFAULT
        self.trust = TrustStore()
        self._side = side
        self._certificate = b""
        self._protocols: list[str] = []

    def set_alpn_protocols(self, protocols: Iterable[str]) -> None:
        self._protocols = list(protocols)

    def load_verify_locations(self, cafile: Path) -> None:
        text = cafile.read_bytes()
        _loadable.get(text, lambda: ssl.SSLContext(self._side).load_verify_locations(cafile))
        self.trust.add(text)

    def cert_store_stats(self) -> dict[str, int]:
        return {"x509": len(self.trust.authorities)}

    def load_cert_chain(self, certificate: Path, key: Path, password: Callable[[], str]) -> None:
        chain, private = certificate.read_bytes(), key.read_bytes()
        _loadable.get(
            (chain, private, password() if b"ENCRYPTED" in private else None),
            lambda: ssl.SSLContext(self._side).load_cert_chain(certificate, key, password),
        )
        self._certificate = next(iter(pem.blocks("CERTIFICATE", chain)))

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        *,
        server_side: bool,
        server_hostname: str | None,
    ) -> StandInConnection:
        return StandInConnection(
            incoming,
            outgoing,
            server_side=server_side,
            certificate=self._certificate,
            protocols=self._protocols,
            verify=partial(_refusal, self, server_hostname),
        )


class _DatedConnection(ssl.SSLObject):
    """OpenSSL's connection, which checks dates just after its handshake."""

    def do_handshake(self) -> None:
        super().do_handshake()
        refusal = _refusal(self.context, self.server_hostname, self.getpeercert(True) or b"")
        if refusal is not None:
            assert refusal.is_of_date, f"OpenSSL accepts what the stand-in refuses: {refusal}"
            self.write(_LATE_ALERT + refusal.alert.encode())
            raise refusal.error()

    def read(self, most: int, buffer: memoryview) -> int:  # type: ignore[override]
        size: int = super().read(most, buffer)  # type: ignore[assignment]
        if size > len(_LATE_ALERT) and bytes(buffer[: len(_LATE_ALERT)]) == _LATE_ALERT:
            raise tls_error(str(buffer[len(_LATE_ALERT) : size], "ascii"))
        return size


class _DatedContext(ssl.SSLContext):
    sslobject_class = _DatedConnection

    def __init__(self, _side: int) -> None:
        self.trust = TrustStore()

    def load_verify_locations(self, cafile: Path) -> None:  # type: ignore[override]
        super().load_verify_locations(cafile)
        self.trust.add(cafile.read_bytes())

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        # A connection copies the flags. The context keeps the product's own.
        flags = self.verify_flags
        self.verify_flags |= NO_CHECK_TIME
        try:
            return super().wrap_bio(*arguments, **options)
        finally:
            self.verify_flags = flags
