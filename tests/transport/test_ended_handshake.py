"""A peer that ends the connection in the handshake is told apart from one that refuses it."""

from __future__ import annotations

import errno
import ssl

import pytest

from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.tls_errors import explain

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("error", "unfinished"),
    [
        (ssl.SSLEOFError(), True),
        # The peer has sent a closing alert.
        (ssl.SSLZeroReturnError(), True),
        (ssl.SSLError(), False),
    ],
)
def test_an_ended_connection_is_an_unfinished_handshake(
    error: ssl.SSLError, unfinished: bool
) -> None:
    error.reason = ""
    assert explain(error, Role.SERVER, "here").unfinished is unfinished


def tls_error(reason, kind=ssl.SSLError):
    error = kind()
    error.reason = reason
    error.verify_code = 23  # revoked
    return error


@pytest.mark.parametrize(
    ("error", "temporary"),
    [
        (TimeoutError(), True),
        (EOFError(), True),
        (OSError(errno.EHOSTUNREACH, "No route to host"), True),
        (tls_error("DECRYPTION_FAILED_OR_BAD_RECORD_MAC"), True),
        (tls_error("TLSV1_ALERT_INTERNAL_ERROR"), True),
        (tls_error("TLSV1_ALERT_DECODE_ERROR"), True),
        (tls_error("SSLV3_ALERT_CERTIFICATE_REVOKED"), False),
        (tls_error("TLSV1_ALERT_UNKNOWN_CA"), False),
        (tls_error("WRONG_VERSION_NUMBER"), False),
        (tls_error("CERTIFICATE_VERIFY_FAILED", ssl.SSLCertVerificationError), False),
    ],
)
def test_a_failure_is_temporary_unless_it_is_a_refusal(error, temporary):
    assert explain(error, Role.SERVER, "here").temporary is temporary
