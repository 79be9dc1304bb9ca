"""Compares the options of ``ciphermq identity request`` with an identity that exists already.

The options describe how to make an identity. An existing identity keeps its token, its suite and
its encryption, even with ``--new-key``.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq.cli.common import tokens, unused_options
from ciphermq.cli.common.identities import suite_named

if TYPE_CHECKING:
    from ciphermq.identity.files import IdentitySettings

_MAKE_ANEW: Final = (
    "Leave out the option to renew the identity as it is. To apply the option, make a new identity "
    "in another directory (--to DIR), and have its request signed with `ciphermq ca sign --replace`"
)
_KEY_IN_FILE: Final = (
    "Leave out the option to renew with a certificate key in a file, like the current one. To sign "
    "on the token, make a new identity with --signing-key in another directory (--to DIR), and "
    "have its request signed with `ciphermq ca sign --replace`"
)


def check_token(settings: IdentitySettings, options: tokens.TokenOptions, *, new_key: bool) -> None:
    """Raise `UsageError` if `options` ask for a key on a token that won't be on that token."""
    from ciphermq.identity import files

    name, held = repr(settings.name), settings.token
    is_own_token = held is not None and options.token in {held.label or None, held.serial or None}
    if settings.custody != files.PKCS11:
        reason = f"the identity {name} exists, and keeps its keys in files"
        if options.key is not None:
            raise unused_options.refusal("--key", reason, _MAKE_ANEW)
        if options.token is not None and (new_key or not is_own_token):
            raise unused_options.refusal("--token", reason, _MAKE_ANEW)
        # A plain renewal makes no key, and may name the token that the identity uses anyway.
        unused_options.warn_of({"--token": options.token}, f"{reason}. No key is made")
    if options.signing_key is not None and not settings.signs_on_token:
        reason = f"the identity {name} exists, and keeps its certificate's key in a file"
        raise unused_options.refusal("--signing-key", reason, _MAKE_ANEW)
    if held is None:
        reason = f"the identity {name} exists, and uses no hardware token"
        if new_key and (given := options.given_for_login()):
            raise unused_options.refusal(next(iter(given)), reason, _MAKE_ANEW)
        unused_options.warn_of(options.given_for_login(), reason)
        return
    if options.token is not None and not is_own_token:
        reason = f"the identity {name} exists, and keeps its keys on {held.address()}"
        raise unused_options.refusal("--token", reason, _MAKE_ANEW)
    # An identity that signs on its token can't have a new key here, which `enrol` explains.
    if new_key and not settings.signs_on_token:
        reason = f"--new-key writes the new certificate key of {name} to a file, not to the token"
        for option, value in (("--token", options.token), ("--key", options.key)):
            if value is not None:
                raise unused_options.refusal(option, reason, _KEY_IN_FILE)
    unused_options.warn_of(
        {"--key": options.key, "--signing-key": options.signing_key},
        f"the identity {name} keeps the keys that it has on the token",
    )
    tokens.warn_of_other_settings(held, options.module, options.pin_source)
    if new_key:
        unused_options.warn_of(
            {"--pin-file": options.pin_file}, "the new key is a file, so the token is not used"
        )


def check_suite(path: Path, settings: IdentitySettings, suite: str | None) -> None:
    """Raise `UsageError` if `suite` is post-quantum, and the identity's own suite is not."""
    from ciphermq.crypto import fips
    from ciphermq.identity import files
    from ciphermq.protocol.suites import Suite

    asked = suite_named(suite)
    used = Suite.P256 if fips.active() else Suite[settings.suite]
    if asked is None or asked is used:
        return
    reason = f"the identity {settings.name!r} exists, and has the suite {used.name}"
    remedy = (
        f'To change that, write suite = "{asked.name}" into {path / files.SETTINGS}, and run '
        "`ciphermq keys renew --new-key`"
    )
    if fips.active() or settings.custody == files.PKCS11:
        remedy = f"Hardware tokens and FIPS 140 mode allow only {Suite.P256.name}"
    if asked is Suite.MLKEM768_X25519:
        raise unused_options.refusal("--suite", reason, remedy)
    unused_options.warn("--suite", f"{reason}. {remedy}")
