"""Without a terminal, the error for a missing passphrase names the way to give that passphrase."""

from __future__ import annotations

import pytest

from ciphermq.cli.common import passphrases
from ciphermq.errors import PassphraseError


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        (passphrases.given_passphrase, "--passphrase-file or in CIPHERMQ_PASSPHRASE,"),
        (
            passphrases.given_for_identity,
            "--identity-passphrase-file or in CIPHERMQ_IDENTITY_PASSPHRASE,",
        ),
    ],
)
def test_the_error_names_the_option_that_is_read(given, hint, monkeypatch):
    for name in ("CIPHERMQ_PASSPHRASE", "CIPHERMQ_IDENTITY_PASSPHRASE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(passphrases, "can_ask", lambda: False)
    with pytest.raises(PassphraseError, match=f"give it with {hint}"):
        passphrases.existing(None, "the keys of 'shop'", needed=True, given=given)
