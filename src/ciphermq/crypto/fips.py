"""FIPS 140 mode: approved algorithms only, computed by an OpenSSL that is in FIPS mode.

There may be two copies of OpenSSL: Python's, which does TLS, and that of `cryptography`, which
seals and signs. The mode is on when both are in FIPS mode, as they are when the whole system is.
With ``CIPHERMQ_FIPS=1`` it is required: then nothing starts unless both are.

Without this module OpenSSL would refuse the same algorithms, with errors that name neither the
algorithm nor a way out. 1.x's cryptography is libsodium's, which no setting of OpenSSL restricts.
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
    """Whether only approved algorithms may be used. Raises `ConfigError` when ``CIPHERMQ_FIPS``
    requires that, and an OpenSSL is not in FIPS mode."""
    value = os.environ.get(VARIABLE, "")
    required = _VALUES.get(value)
    if required is None:
        raise ConfigError(f"{VARIABLE} is {value!r}; it must be 1 or 0")
    others = [what for what, in_fips_mode in _libraries().items() if not in_fips_mode]
    if required and others:
        raise ConfigError(
            f"{VARIABLE}=1, but {' and '.join(others)} {'is' if len(others) == 1 else 'are'} not "
            "in FIPS mode: docs/guides/fips.md says how to install them"
        )
    return not others


def check() -> None:
    """Raise `ConfigError` when FIPS 140 mode is required and not possible. Called before any use
    of TLS."""
    if os.environ.get(VARIABLE):
        active()


def default_suite() -> Suite:
    """The suite of new sealing keys."""
    return Suite.P256 if active() else DEFAULT_SUITE


def allows(suite: Suite) -> bool:
    """Whether keys of this suite can be used: in FIPS 140 mode, only those of P-256."""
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
    """Raise `AlgorithmNotApproved` in FIPS 140 mode: `what` is not approved."""
    if active():
        raise AlgorithmNotApproved(f"{what} can't be used in FIPS 140 mode: it is not approved")


def _libraries() -> dict[str, bool]:
    """Whether each copy of OpenSSL is in FIPS mode."""
    import _hashlib  # neither `ssl` nor `hashlib` reports it

    from cryptography.hazmat.backends.openssl import backend

    return {
        "Python's OpenSSL": bool(_hashlib.get_fips_mode()),
        "the OpenSSL of the package cryptography": backend._fips_enabled,  # noqa: SLF001 - nothing public tells
    }
