"""Defines the options that select a hardware token, and opens the selected token."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from ciphermq._common.terminal import can_ask
from ciphermq.cli.common import unused_options
from ciphermq.errors import PinError, UsageError

if TYPE_CHECKING:
    from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
    from ciphermq.crypto.keystore.pkcs11.pin import Pin
    from ciphermq.crypto.keystore.pkcs11.token import Token
    from ciphermq.crypto.keystore.pkcs11.wrapping import Wrapped
    from ciphermq.identity.files import TokenSettings
    from ciphermq.identity.tokens import TokenPlan
    from ciphermq.protocol.suites import Suite

_MODULE_VARIABLE: Final = "CIPHERMQ_PKCS11_MODULE"

PinFileOption = Annotated[
    Path | None,
    typer.Option(
        "--pin-file",
        help="File whose first line is the token's PIN. Otherwise CIPHERMQ_PIN, otherwise a "
        "prompt.",
        show_default=False,
    ),
]
ModuleOption = Annotated[
    Path | None,
    typer.Option(
        "--module",
        envvar=_MODULE_VARIABLE,
        help="The PKCS#11 module, a shared object.  [default: the only one that shows the token]",
        show_default=False,
    ),
]
TokenOption = Annotated[
    str | None,
    typer.Option(
        "--token",
        help="The hardware token's label, or its serial number.  [default: the only one]",
        show_default=False,
    ),
]
KeepOnTokenOption = Annotated[
    str | None,
    typer.Option(
        "--token",
        help="Keep keys on the hardware token of this label or serial number: messages to the "
        "identity are opened there (suite P256).",
        show_default=False,
    ),
]
KeyOption = Annotated[
    str | None,
    typer.Option(
        "--key",
        metavar="ID",
        help="The P-256 key on the token to receive with.  [default: a new one]",
        show_default=False,
    ),
]
SigningKeyOption = Annotated[
    str | None,
    typer.Option(
        "--signing-key",
        metavar="ID",
        help="Keep the certificate's key on the token too: this one, or `new`.",
        show_default=False,
    ),
]
PinSourceOption = Annotated[
    str,
    typer.Option(
        "--pin-source",
        help="Where the PIN comes from later on: prompt, env:NAME or file:PATH. Goes into "
        "identity.toml.",
    ),
]
IdOption = Annotated[
    str, typer.Option("--id", metavar="ID", help="The key's id on the token, in hexadecimal.")
]
Pkcs1Option = Annotated[
    bool,
    typer.Option("--pkcs1", help="Use PKCS#1 v1.5 instead of OAEP, for an old device's RSA key."),
]


class TokenOptions(NamedTuple):
    """The options that put the keys of a new identity on a hardware token."""

    token: str | None
    key: str | None
    signing_key: str | None
    module: Path | None
    pin_file: Path | None
    pin_source: str

    def given_for_login(self) -> dict[str, object]:
        """Return the options on the command line that say how to reach a token and log in."""
        options = {
            "--module": explicit_module(self.module),
            "--pin-file": self.pin_file,
            "--pin-source": explicit_pin_source(self.pin_source),
        }
        return {option: value for option, value in options.items() if value is not None}


def explicit_module(module: Path | None) -> Path | None:
    """Return the value of ``--module``, or None if it is only inherited from the environment."""
    return None if module == Path(os.environ.get(_MODULE_VARIABLE, "")) else module


def explicit_pin_source(pin_source: str) -> str | None:
    """Return the value of ``--pin-source``, or None if it is the default."""
    from ciphermq.crypto.keystore.pkcs11.pin import PROMPT

    return None if pin_source == PROMPT else pin_source


def warn_of_other_settings(held: TokenSettings, module: Path | None, pin_source: str) -> None:
    """Warn if ``--module`` or ``--pin-source`` differs from an identity's settings, which win."""
    module = explicit_module(module)
    if module is not None and module.resolve() != Path(held.module).resolve():
        unused_options.warn("--module", f"identity.toml names the module {held.module}")
    if explicit_pin_source(pin_source) not in {None, held.pin}:
        unused_options.warn("--pin-source", f"identity.toml names the source {held.pin}")


def pin(file: Path | None, what: str) -> Pin:
    """Return the PIN of the token `what`, from `file`, the environment or a prompt."""
    from ciphermq.crypto.keystore.pkcs11 import pin as sources

    if file is not None:
        return sources.read_file(file)
    if (found := sources.from_environment()) is not None:
        return found
    if not can_ask():
        raise PinError(
            f"the PIN of {what}: there is no terminal; give it with --pin-file or in "
            f"{sources.VARIABLE}"
        )
    return sources.Pin(str(typer.prompt(f"PIN of {what}", hide_input=True, err=True)))


def identity_pin(path: Path, file: Path | None) -> Pin | None:
    """Return the PIN for the hardware token that the identity in `path` uses.

    Return None if the identity has no token. Also return None if `file` is not given and the
    identity's settings say where to read the PIN, because the identity then reads it itself.
    """
    from ciphermq.crypto.keystore.pkcs11.pin import PROMPT
    from ciphermq.identity.files import IdentitySettings

    settings = IdentitySettings.read(path)
    if settings.token is None:
        reason = f"the identity {settings.name!r} uses no hardware token"
        unused_options.warn_of({"--pin-file": file}, reason)
        return None
    if file is None and settings.token.pin != PROMPT:
        return None
    return pin(file, str(settings.token.address()))


def find_address(
    module: Path | None, token: str | None, *, wrapped: Wrapped | None = None
) -> TokenAddress:
    """Return the address of the token whose label or serial number is `token`.

    Without `token`, choose the token that can decrypt the secret `wrapped`, or else the only token
    there is.
    """
    from ciphermq.crypto.keystore.pkcs11 import lookup

    path = str(module.absolute()) if module is not None else None
    return lookup.find_address(path, token) if wrapped is None else wrapped.find_token(path, token)


def open_token(
    module: Path | None,
    token: str | None,
    pin_file: Path | None,
    *,
    wrapped: Wrapped | None = None,
) -> Token:
    """Return the token that `find_address` selects, together with its PIN."""
    from ciphermq.crypto.keystore.pkcs11.token import Token

    address = find_address(module, token, wrapped=wrapped)
    return Token(address, pin(pin_file, str(address)))


def plan(options: TokenOptions, suite: Suite | None) -> TokenPlan | None:
    """Plan which keys of a new identity go on a token. Return None if no token is named.

    Raises `UsageError` if the keys would be less protected than `options` or `suite` ask.
    """
    from ciphermq.crypto.keystore.pkcs11.pin import check_source
    from ciphermq.protocol.suites import Suite

    token, key, signing_key, module, pin_file, pin_source = options
    if token is None:
        for option, value in (("--key", key), ("--signing-key", signing_key)):
            if value is not None:
                raise UsageError(f"{option} names a key on a token: give the token with --token")
        if given := options.given_for_login():
            raise unused_options.refusal(
                next(iter(given)),
                "no token is named, so the keys would be written to files",
                "Give the token with --token",
            )
        return None
    # These imports need python-pkcs11, which an identity without a token must not depend on.
    from ciphermq.crypto.keystore.pkcs11 import discovery
    from ciphermq.identity.tokens import TokenPlan

    only_p256 = f"a key on a token always has the suite {Suite.P256.name}"
    if suite is Suite.MLKEM768_X25519:
        raise unused_options.refusal(
            "--suite",
            f"{only_p256}, which is not post-quantum",
            "Leave out --suite, or leave out --token and protect the key files with `ciphermq hsm "
            "wrap`",
        )
    if suite not in {None, Suite.P256}:
        unused_options.warn("--suite", only_p256)
    check_source(pin_source, "--pin-source")
    signing_id = (
        discovery.key_id(signing_key) if signing_key not in {None, "new"} and signing_key else None
    )
    return TokenPlan(
        token=open_token(module, token, pin_file),
        pin_source=pin_source,
        sealing_id=discovery.key_id(key) if key is not None else None,
        signing=signing_key is not None,
        signing_id=signing_id,
    )


def print_kept_keys(plan: TokenPlan | None) -> None:
    """Print which keys of a new identity are on the token, and which can't be."""
    if plan is None:
        return
    print(f"Its receiving key is on {plan.token}; only that token can open its messages.")
    if plan.signing:
        print(
            "Its certificate's key is there too. Python's TLS can't use it, so there is a "
            "second\ncertificate of the same name, which is only for TLS (tls-cert.pem)."
        )
