"""Explains TLS errors, and says what to do about them.

There are three kinds of error. The peer's certificate can fail this side's check. This side's
certificate can fail the peer's check, and the peer then sends an alert. Or the data is not TLS 1.3
at all.

In TLS 1.3 a client finishes its handshake before the server checks its certificate, so the server's
alert comes with the first read.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping
from typing import Final

from ciphermq.errors import TlsFailed
from ciphermq.protocol.cmq2.rules import Role

_WRONG_CA: Final = "was not issued by the CA that this side trusts"
_NOT_VALID_YET: Final = (
    "is not valid yet by this machine's clock. The clock is probably wrong, since certificates "
    "and CRLs are valid from when they are made: set it"
)
_EXPIRED: Final = "has expired, by this machine's clock"
_FETCH_CRL: Final = "fetch a new one from the CA"
_CRL_HAS_EXPIRED: Final = 12

_CHECKS: Final[Mapping[int, str]] = {
    # The keys are the X509_V_ERR_* codes in OpenSSL's x509_vfy.h.
    2: f"certificate {_WRONG_CA}",
    7: f"certificate {_WRONG_CA}",
    18: f"certificate {_WRONG_CA}",
    19: f"certificate {_WRONG_CA}",
    20: f"certificate {_WRONG_CA}",
    21: f"certificate {_WRONG_CA}",
    9: f"certificate {_NOT_VALID_YET}",
    10: f"certificate {_EXPIRED}: it must be renewed, or the clock set if that is ahead",
    23: "certificate has been revoked",
    26: "certificate is not made for this side of a connection",
    3: f"certificate can't be checked: there is no CRL of its CA; {_FETCH_CRL}",
    8: "certificate can't be checked: the CRL is not signed by its CA",
    11: f"certificate can't be checked: the CRL {_NOT_VALID_YET}",
    44: "certificate can't be checked: the CRL is only for certificates that name its "
    "address, and this one doesn't",
    _CRL_HAS_EXPIRED: f"certificate can't be checked: the CRL has expired; {_FETCH_CRL}",
}
"""Explains why the peer's certificate failed this side's check, by OpenSSL's error code. Each text
continues a sentence that begins "the peer's".
"""

_NAME_MISMATCH: Final = frozenset({62, 64})

_ALERTS: Final[Mapping[str, str]] = {
    "CERTIFICATE_REQUIRED": "demands a certificate, and none was sent",
    "UNKNOWN_CA": "doesn't trust the CA that issued this side's certificate",
    "CERTIFICATE_EXPIRED": "says that this side's certificate has expired, or can't check it "
    "because its own CRL has",
    "CERTIFICATE_REVOKED": "says that this side's certificate has been revoked",
    "BAD_CERTIFICATE": "refuses this side's certificate: not valid yet, or damaged",
    "UNSUPPORTED_CERTIFICATE": "refuses this side's certificate: not made for this use",
    "CERTIFICATE_UNKNOWN": "refuses this side's certificate",
    "DECRYPT_ERROR": "could not verify this side's signature: its key is not the certificate's",
    "PROTOCOL_VERSION": "doesn't speak TLS 1.3, which is required",
    "HANDSHAKE_FAILURE": "found no cipher that both sides have",
    "NO_APPLICATION_PROTOCOL": "speaks none of the protocols that were offered",
    "ACCESS_DENIED": "refuses this side's certificate",
    "INTERNAL_ERROR": "failed inside its own TLS",
    "BAD_RECORD_MAC": "got a damaged TLS record (the alert bad_record_mac)",
}
"""Explains each alert that a peer can send (RFC 8446 section 6.2), by its name without OpenSSL's
prefix. Each text continues a sentence that begins "the peer".
"""

_UNEXPLAINED: Final = frozenset({"CERTIFICATE_UNKNOWN", "ACCESS_DENIED", "INTERNAL_ERROR"})
"""The TLS alerts that don't say what is wrong. Only the peer's own log can give the reason."""

_REFUSALS: Final = frozenset(_ALERTS) - {"INTERNAL_ERROR", "BAD_RECORD_MAC"}
"""The alerts which mean that the peer refuses this side's certificate or settings."""

_NOT_TLS: Final = frozenset(
    {
        "WRONG_VERSION_NUMBER",
        "HTTP_REQUEST",
        "HTTPS_PROXY_REQUEST",
        "PACKET_LENGTH_TOO_LONG",
        "RECORD_LAYER_FAILURE",
        "BAD_RECORD_TYPE",
        "UNEXPECTED_MESSAGE",
        "NO_PROTOCOLS_AVAILABLE",
        "INVALID_RECORD_TYPE",
    }
)

_DAMAGED: Final = frozenset(
    {"DECRYPTION_FAILED_OR_BAD_RECORD_MAC", "BAD_RECORD_MAC", "DATA_LENGTH_TOO_LONG", "BAD_LENGTH"}
)

_RECORD_START: Final = re.compile(rb"[\x14-\x17]\x03")
"""Matches the first two bytes of a TLS record: its type and version (RFC 8446 section 5.1)."""

_OLD_TLS: Final = frozenset({"UNSUPPORTED_PROTOCOL", "VERSION_TOO_LOW"})
_NEEDS_TLS_1_3: Final = "doesn't speak TLS 1.3, which is required"


def _is_tls_eof(error: BaseException) -> bool:
    """Return whether `error` means that the peer has ended the connection.

    The error depends on whether the peer has sent a closing alert first.
    """
    is_cut = getattr(error, "reason", None) == "UNEXPECTED_EOF_WHILE_READING"
    return is_cut or isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError)


def _is_damaged(error: ssl.SSLError) -> bool:
    return error.reason in _DAMAGED or (error.reason in _NOT_TLS and _speaks_tls(error))


def _is_temporary(error: BaseException) -> bool:
    if not isinstance(error, ssl.SSLError):
        return isinstance(error, OSError)  # a timeout, or a failure of the network
    if isinstance(error, ssl.SSLCertVerificationError):
        # An expired CRL refuses nobody in particular. After a long power cut, a client can reach
        # the broker before the CA does, and gets the next CRL from the broker soon afterwards.
        return error.verify_code == _CRL_HAS_EXPIRED
    if alert := _alert(error):
        return alert not in _REFUSALS
    return _is_damaged(error)


def _alert(error: ssl.SSLError) -> str:
    """Return the name of the alert that the peer sent, or "" for any other error."""
    return (error.reason or "").partition("_ALERT_")[2]


def explain(error: BaseException, peer: Role, where: str) -> TlsFailed:
    """Turn `error`, from the handshake or later, into a `TlsFailed` that explains it.

    `peer` is the other side's role, and `where` is its address.
    """
    failure = TlsFailed(f"TLS with the {peer.value} at {where} failed: {_sentence(error, peer)}")
    failure.unfinished = isinstance(error, ConnectionError | EOFError) or _is_tls_eof(error)
    failure.temporary = failure.unfinished or _is_temporary(error)
    return failure


def is_old_tls(error: Exception) -> bool:
    """Return whether `error`, a result of `explain`, says that the peer's TLS is too old."""
    return str(error).endswith(_NEEDS_TLS_1_3)


def is_own_revocation(error: Exception) -> bool:
    """Return whether `error`, a result of `explain`, says that our certificate is revoked."""
    return str(error).endswith(_ALERTS["CERTIFICATE_REVOKED"])


def is_own_refusal(error: Exception) -> bool:
    """Return whether `error`, a result of `explain`, says that the peer refuses this side.

    The alert for an expired certificate doesn't count, because the peer's own CRL can cause it.
    """
    return any(_ALERTS[alert] in str(error) for alert in _REFUSALS - {"CERTIFICATE_EXPIRED"})


def is_name_mismatch(error: BaseException | None) -> bool:
    """Return whether `error`, from the module `ssl`, says that a certificate has another name."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _NAME_MISMATCH


def _sentence(error: BaseException, peer: Role) -> str:
    who = f"the {peer.value}"
    if isinstance(error, ssl.SSLCertVerificationError):
        if is_name_mismatch(error):
            return f"{who}'s certificate is for another name: {error.verify_message}"
        found = _CHECKS.get(error.verify_code)
        return f"{who}'s {found}" if found else f"{who}'s certificate: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return _explain_ssl_error(error, peer)
    if isinstance(error, TimeoutError | ConnectionAbortedError):
        # A timeout that we raised ourselves has no errno, and its text names the time limit.
        ours = str(error) if error.errno is None else ""
        return f"{who} did not finish the handshake {ours or 'in time'}"
    if isinstance(error, ConnectionError | EOFError):
        return f"{who} ended the connection{where_to_look(peer)}"
    return f"{who}: {error}"


def where_to_look(peer: Role) -> str:
    """Return a hint to read the server's log, for a failure that only the peer can explain."""
    # There is no hint if the peer is a client, because the server's operator may have no access to
    # a client's log.
    return "; its log says why" if peer is Role.SERVER else ""


def _explain_ssl_error(error: ssl.SSLError, peer: Role) -> str:
    who, reason = f"the {peer.value}", error.reason or ""
    if alert := _alert(error):
        said = f"{who} {_ALERTS.get(alert, f'sent the alert {alert.lower()}')}"
        if alert == "BAD_CERTIFICATE" and peer is Role.CLIENT:
            # A client also sends this alert if the server's certificate is for another host name.
            said += ", or for another name than it connected to"
        return said + where_to_look(peer) if alert in _UNEXPLAINED else said
    if _is_damaged(error):
        return (
            f"a TLS record from {who} is damaged ({reason.lower().replace('_', ' ')}): something "
            "on the way changes or loses bytes, or another program writes to the connection"
        )
    if reason in _NOT_TLS:
        return f"{who} doesn't speak TLS there: plain TCP, or another protocol"
    if reason in _OLD_TLS:
        return f"{who} {_NEEDS_TLS_1_3}"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return f"{who} sent no certificate, which is required"
    if _is_tls_eof(error):
        return f"{who} ended the connection{where_to_look(peer)}"
    return f"{who}: {reason.lower().replace('_', ' ') or error}"


def note_start(error: ssl.SSLError, start: bytes) -> None:
    """Attach the first bytes that the peer sent to `error`, for `explain`.

    OpenSSL reports the same errors for a peer that never spoke TLS and for a damaged later record.
    The first bytes tell the two cases apart.
    """
    error.peer_start = start  # type: ignore[attr-defined]


def _speaks_tls(error: ssl.SSLError) -> bool:
    return _RECORD_START.match(getattr(error, "peer_start", b"")) is not None
