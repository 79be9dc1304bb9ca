"""A peer that ends the connection in the handshake is told apart from one that refuses it."""

from __future__ import annotations

import ssl

import pytest

from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.tls_errors import explain


@pytest.mark.parametrize(
    ("error", "unfinished"),
    [
        (ssl.SSLEOFError(), True),
        # What Pythons raise whose contexts ignore an unexpected EOF, such as Debian's 3.11.2.
        (ssl.SSLZeroReturnError(), True),
        (ssl.SSLError(), False),
    ],
)
def test_an_ended_connection_is_an_unfinished_handshake(
    error: ssl.SSLError, unfinished: bool
) -> None:
    error.reason = ""
    assert explain(error, Role.SERVER, "here").unfinished is unfinished
