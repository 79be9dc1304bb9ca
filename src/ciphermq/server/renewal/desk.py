"""Stores requests to renew certificates until the CA fetches them, and stores the CA's answers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from cryptography import x509

from ciphermq._common.telemetry import get_logger
from ciphermq.audit.trail import AuditTrail
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.renewal_request import (
    RenewalRequest,
    due_ms,
    holder_of,
    is_later,
    parse_answer,
)
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import AccessRefused, BadRequest, CertificateError
from ciphermq.protocol.cmq2.frames import RenewalAnswer, RenewalPage
from ciphermq.server.catalog.interface import Catalog

_PAGE: Final = 100
_REWRITE_MS: Final = 600_000
"""A stored renewal request is replaced only by a request that was made at least this many
milliseconds later. That limits the writes to the catalog: each write is synced, and a client may
have many processes that all ask for the same renewal.
"""
_MAX_REFUSAL: Final = 500

_log = get_logger("server")


class RenewalDesk:
    """Stores renewal requests and the CA's answers in the catalog.

    Methods raise `CatalogError` if the catalog fails.
    """

    def __init__(
        self,
        catalog: Catalog,
        verifier: Callable[[], ChainVerifier],
        now_ms: Callable[[], int],
        audit: AuditTrail,
    ) -> None:
        self._catalog = catalog
        self._verifier = verifier
        self._now_ms = now_ms
        self._audit = audit

    # --- for holders ----------------------------------------------------------------------------

    async def ask(self, client: str | None, data: bytes) -> RenewalAnswer:
        """Store a renewal request, and return the CA's answer if one is waiting.

        `client` is the client that asks, or None if this server asks for its own certificate.

        Raises `AccessRefused` for another client's request or a revoked certificate, and
        `BadRequest` for a request that is malformed, forged or replayed.
        """
        request, now_ms = self._checked(client, data), self._now_ms()
        holder = holder_of(request.certificate)
        row = await self._catalog.renewals.get(holder)
        newer = _newer(row.answer, request.certificate, now_ms)
        if (not newer or due_ms(newer) <= now_ms) and _replaces(request, row.request, now_ms):
            await self._catalog.renewals.put_request(holder, data)
            _log.info("a renewal is asked for", client=client or "(this server)")
        return RenewalAnswer(row.answer if newer else b"", row.refusal)

    def _checked(self, client: str | None, data: bytes) -> RenewalRequest:
        verifier = self._verifier()
        if not verifier.renews:
            raise BadRequest("the CA renews nothing on request: see `ciphermq ca enrol`")
        try:
            request = RenewalRequest.parse(data)
            for certificate in request.certificates:
                if client is not None and (name := names.client_id_of(certificate)) != client:
                    raise AccessRefused(f"{client!r} can't ask for the certificate of {name!r}")
                verifier.check_issued_here(certificate)
            request.check_signature()
            if client is not None and names.only_connects(request.certificate):
                raise AccessRefused(f"the request of {client!r} is signed by its key for TLS alone")
        except CertificateError as error:
            raise BadRequest(str(error)) from error
        if why := self._why_revoked(request):
            raise AccessRefused(f"{why}: it is not renewed")
        if why := request.why_not_current(self._now_ms()):
            raise BadRequest(why)
        return request

    def _why_revoked(self, request: RenewalRequest) -> str | None:
        try:
            for certificate in request.certificates:
                self._verifier().check_not_revoked(certificate)
        except CertificateError as error:
            return str(error)
        return None

    # --- for the CA -----------------------------------------------------------------------------

    async def waiting(self, after: str) -> RenewalPage:
        """Return one page of the valid renewal requests and the CA's stored answers.

        The page begins with the first certificate holder whose name sorts after `after`.
        """
        rows, found = await self._catalog.renewals.rows(after, _PAGE), []
        for row in rows:
            with suppress(CertificateError):
                request = RenewalRequest.parse(row.request)
                if not (request.why_not_current(self._now_ms()) or self._why_revoked(request)):
                    found.append(row.request)
        answers = tuple(row.answer for row in rows if row.answer)
        return RenewalPage(tuple(found), rows[-1].holder if len(rows) == _PAGE else "", answers)

    async def answer(self, holder: str, certificates: bytes, refusal: str) -> None:
        """Store the CA's renewed certificates for a client or server, or the CA's refusal.

        Raises `BadRequest` if the certificates are invalid, or are not for `holder`.
        """
        if not certificates:
            row, refusal = await self._catalog.renewals.get(holder), refusal[:_MAX_REFUSAL]
            if row.request and row.refusal != refusal and refusal.isprintable():
                await self._catalog.renewals.put_refusal(holder, refusal)
            return
        try:
            first = parse_answer(certificates)[0]
            self._verifier().check_issued_here(first)
            if holder_of(first) != holder:
                raise CertificateError("the certificate is of another holder")
        except CertificateError as error:
            raise BadRequest(str(error)) from error
        await self._catalog.renewals.put_answer(holder, certificates)
        self._audit.note(
            "certificate renewed",
            subject=first.subject.rfc4514_string(),
            certificate_serial=names.format_serial(first.serial_number),
        )

    # --- for monitoring -------------------------------------------------------------------------

    async def published(self) -> list[x509.Certificate]:
        """Return the certificates in all stored answers of the CA."""
        found: list[x509.Certificate] = []
        after = ""
        while rows := await self._catalog.renewals.rows(after, _PAGE):
            for row in rows:
                with suppress(CertificateError):
                    found += parse_answer(row.answer)
            after = rows[-1].holder
        return found


def _newer(answer: bytes, present: x509.Certificate, now_ms: int) -> tuple[x509.Certificate, ...]:
    """Return a stored answer's certificates if they are valid and newer than `present`."""
    try:
        found = parse_answer(answer)
    except CertificateError:
        return ()
    is_valid = now_ms in range(*dates.validity_ms(found[0]))
    return found if is_valid and is_later(found[0], present) else ()


def _replaces(request: RenewalRequest, stored: bytes, now_ms: int) -> bool:
    try:
        before = RenewalRequest.parse(stored)
    except CertificateError:
        return True
    return bool(before.why_not_current(now_ms)) or request.made_ms >= before.made_ms + _REWRITE_MS
