"""Converts between the times in certificates and milliseconds, and warns of what expires soon."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from cryptography import x509

from ciphermq._common import limits

CERTIFICATE_WARNING: Final = 30 * limits.DAY  # limit
"""How long before a certificate's expiry the warnings begin."""

CA_WARNING: Final = 180 * limits.DAY  # limit
"""How long before a CA expires the warnings begin. This is earlier than for other certificates,
because replacing a CA takes longer.
"""

CRL_WARNING: Final = 10 * limits.DAY  # limit
"""How long before a CRL expires the warnings begin. For a short-lived CRL, the warnings begin only
in the last third of its lifetime.
"""


DAY_MS: Final = limits.DAY * 1000


def to_ms(when: datetime) -> int:
    """Convert `when`, which has a time zone, to milliseconds since 1970."""
    return int(when.timestamp() * 1000)


def from_ms(ms: int) -> datetime:
    """Convert `ms` to UTC, rounded down to a second, since certificates have whole seconds only."""
    return datetime.fromtimestamp(ms // 1000, UTC)


def validity_ms(certificate: x509.Certificate) -> tuple[int, int]:
    """Return the times at which `certificate` becomes valid and expires."""
    return to_ms(certificate.not_valid_before_utc), to_ms(certificate.not_valid_after_utc)


def has_begun(certificate: x509.Certificate, now_ms: int) -> bool:
    """Return whether the certificate's validity has begun. It may also have ended."""
    return to_ms(certificate.not_valid_before_utc) <= now_ms


def to_text(ms: int) -> str:
    """Format `ms` for people: ``2030-01-31 09:05 UTC``."""
    return f"{from_ms(ms):%Y-%m-%d %H:%M} UTC"


def certificate_warning(certificate: x509.Certificate, what: str, now_ms: int) -> str | None:
    """Return a warning if `certificate` expires soon or has expired, else None.

    `what` names the certificate in the warning. A short-lived certificate is renewed automatically
    when a third of its lifetime is left. So the warnings for such a certificate begin only in the
    last quarter of its lifetime, when that renewal must have failed.
    """
    begin_ms, end_ms = validity_ms(certificate)
    return ending(what, end_ms, certificate_notice_ms(begin_ms, end_ms), now_ms)


def certificate_notice_ms(begin_ms: int, end_ms: int) -> int:
    """Return how long before expiry to start warning, for a certificate with these dates."""
    return min(CERTIFICATE_WARNING * 1000, (end_ms - begin_ms) // 4)


def ca_warning(certificate: x509.Certificate, now_ms: int) -> str | None:
    """Return a warning if the CA's certificate expires soon or has expired, else None.

    The warnings begin early, because all of a CA's certificates expire with it, and replacing the
    CA needs a change at every client.
    """
    end_ms = to_ms(certificate.not_valid_after_utc)
    said = ending("the CA", end_ms, CA_WARNING * 1000, now_ms)
    return said and (
        f"{said}, and so do all its certificates: make the next CA in time with `ciphermq "
        "init`, and have broker and clients trust both"
    )


def crl_notice_ms(begin_ms: int, end_ms: int) -> int:
    """Return how long before expiry to start warning, for a CRL with these dates."""
    return min(CRL_WARNING * 1000, (end_ms - begin_ms) // 3)


def ending(what: str, end_ms: int, notice_ms: int, now_ms: int) -> str | None:
    """Return a warning if `what` has expired or expires within `notice_ms`, else None."""
    left_ms = end_ms - now_ms
    if left_ms <= 0:
        return f"{what} expired on {to_text(end_ms)}"
    if left_ms <= notice_ms:
        days = left_ms // DAY_MS
        when = "today" if days == 0 else f"in {days} day{'s' if days > 1 else ''}"
        return f"{what} expires {when}, on {to_text(end_ms)}"
    return None
