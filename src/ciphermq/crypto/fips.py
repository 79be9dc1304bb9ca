"""Detects FIPS 140 mode, and refuses the algorithms that FIPS 140 does not approve.

There may be two copies of OpenSSL: Python's, which does TLS, and the copy in `cryptography`, which
seals and signs. The mode is on when both are in FIPS mode, as they are when the whole system is.
``CIPHERMQ_FIPS=1`` makes the mode mandatory: nothing starts unless both copies are in FIPS mode.

OpenSSL would refuse the same algorithms without this module, but its errors name neither the
algorithm nor a remedy. Also, the support for CipherMQ 1.x uses libsodium, which OpenSSL's FIPS mode
does not restrict.
"""

from __future__ import annotations

import os
from functools import cache
from typing import Final

from ciphermq.errors import AlgorithmNotApproved, ConfigError
from ciphermq.protocol.suites import DEFAULT_SUITE, Suite

VARIABLE: Final = "CIPHERMQ_FIPS"
_VALUES: Final = {"": False, "0": False, "1": True}


@cache
def active() -> bool:
    """Return whether FIPS 140 mode is on, so that only approved algorithms may be used.

    Raises `ConfigError` if ``CIPHERMQ_FIPS`` has an invalid value, or if it requires the mode and a
    copy of OpenSSL is not in FIPS mode.
    """
    value = os.environ.get(VARIABLE, "")
    required = _VALUES.get(value)
    if required is None:
        raise ConfigError(f"{VARIABLE} is {value!r}; it must be 1 or 0")
    others = [what for what, in_fips_mode in _libraries().items() if not in_fips_mode]
    if required and others:
        raise ConfigError(
            f"{VARIABLE}=1, but {' and '.join(others)} {'is' if len(others) == 1 else 'are'} not "
            "in FIPS mode: docs/security/secrets.md#use-fips-140-mode says how to install them"
        )
    return not others


def check() -> None:
    """Raise `ConfigError` if FIPS 140 mode is required but not available.

    Call this before any use of TLS.
    """
    if os.environ.get(VARIABLE):
        active()


def default_suite() -> Suite:
    """Return the suite to use for new sealing keys."""
    return Suite.P256 if active() else DEFAULT_SUITE


def allows(suite: Suite) -> bool:
    """Return whether keys of this suite can be used. FIPS 140 mode allows only P-256."""
    return suite is Suite.P256 or not active()


def check_suite(suite: Suite) -> None:
    """Raise `AlgorithmNotApproved` for a suite that FIPS 140 mode excludes."""
    if not allows(suite):
        raise AlgorithmNotApproved(
            f"a key of suite {suite.name} can't be used in FIPS 140 mode, since X25519 is not "
            'approved. Its owner can make one that can: `suite = "P256"` in its identity.toml, '
            "then `ciphermq keys renew --new-key`, and `ciphermq groups renew` for a group's key"
        )


def refuse(what: str) -> None:
    """In FIPS 140 mode, raise `AlgorithmNotApproved` for the algorithm that `what` describes."""
    if active():
        raise AlgorithmNotApproved(f"{what} can't be used in FIPS 140 mode: it is not approved")


def _libraries() -> dict[str, bool]:
    """Return, for each copy of OpenSSL, whether it is in FIPS mode."""
    import _hashlib  # neither `ssl` nor `hashlib` reports whether OpenSSL is in FIPS mode

    from cryptography.hazmat.backends.openssl import backend

    return {
        "Python's OpenSSL": bool(_hashlib.get_fips_mode()),
        # `cryptography` has no public way to ask for the mode.
        "the OpenSSL of the package cryptography": backend._fips_enabled,  # noqa: SLF001
    }
