"""``ciphermq hsm``: hardware tokens and the keys on them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from ciphermq._common.linux_only import refuse_on_windows
from ciphermq._common.presence import exists
from ciphermq.cli.common import passphrases, tokens, unused_options
from ciphermq.cli.common.identities import NoPassphraseOption, check_new
from ciphermq.cli.common.options import (
    HomeOption,
    JsonOption,
    PassphraseFileOption,
    complete_identities,
)
from ciphermq.cli.common.output import print_json, print_table
from ciphermq.cli.common.tokens import (
    IdOption,
    ModuleOption,
    PinFileOption,
    PinSourceOption,
    Pkcs1Option,
    TokenOption,
)
from ciphermq.errors import UsageError

if TYPE_CHECKING:
    from ciphermq.crypto.keystore.pkcs11.session import KeyInfo
    from ciphermq.crypto.keystore.pkcs11.token import Token

_RSA_BITS: Final = 3072

_FileArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE]",
        help="A private file, such as the broker's at-rest.key.",
        show_default=False,
    ),
]
_IdentityOption = Annotated[
    str | None,
    typer.Option(
        "--identity",
        "-i",
        help="An identity's directory or name, instead of a file. Default without a file: "
        "CIPHERMQ_IDENTITY.",
        autocompletion=complete_identities,
        show_default=False,
    ),
]
_OutOption = Annotated[
    Path | None,
    typer.Option("--out", help="A new file.  [default: replace FILE]", show_default=False),
]


def list_(
    module: ModuleOption = None,
    token: TokenOption = None,
    pin_file: PinFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the PKCS#11 modules, slots and tokens.

    With --token, also list that token's keys and what each may be used for. This needs the PIN.
    """
    import msgspec

    from ciphermq.crypto.keystore.pkcs11 import discovery, library
    from ciphermq.crypto.keystore.pkcs11.objects import how_to_add

    paths = [str(module.absolute())] if module is not None else library.known()
    found = discovery.look_at_all(paths)
    keys = None
    if token is not None:
        keys = tokens.open_token(module, token, pin_file).private_keys()
    else:
        unused_options.warn_of({"--pin-file": pin_file}, "keys are listed only with --token")
    if as_json:
        print_json(
            {
                "modules": msgspec.to_builtins(found),
                "keys": None if keys is None else [_key(each) for each in keys],
            }
        )
        return
    if not found:
        print("No PKCS#11 module is installed where they usually are: name one with --module.")
    for each in found:
        if each.fault:
            print(f"{each.path}\n  can't be used: {each.fault}")
            continue
        print(f"{each.path}\n  {each.description}")
        rows = [(one.slot, one.label or "-", one.serial, _state(one)) for one in each.tokens]
        if rows:
            print_table(("slot", "token", "serial", "state"), rows)
        else:
            print("  no token is connected")
    if keys is not None:
        print()
        print_table(
            ("id", "key", "label", "can be", "needs the PIN", "leaves the token"),
            [
                (
                    key.id,
                    key.kind,
                    key.label,
                    ", ".join(discovery.uses(key)) or "nothing",
                    "each time" if key.wants_pin else "at the login",
                    "yes" if key.extractable else "never",
                )
                for key in keys
            ],
        )
        for key in keys:
            if not key.public:
                print(f"\n{key.id} lacks its public half: {how_to_add(key.id)}.")
    elif any(each.tokens for each in found):
        print("\nKeys: ciphermq hsm list --token LABEL")


def roundtrip(
    key_id: IdOption,
    module: ModuleOption = None,
    token: TokenOption = None,
    pin_file: PinFileOption = None,
    pkcs1: Pkcs1Option = False,
    as_json: JsonOption = False,
) -> None:
    """Test a token's key: encrypt on this machine, decrypt on the token, and compare."""
    from ciphermq.crypto.keystore.pkcs11 import discovery

    address = tokens.find_address(module, token)
    pin = tokens.pin(pin_file, str(address))
    steps = []
    for step in discovery.round_trip(address, pin, discovery.key_id(key_id), pkcs1=pkcs1):
        steps.append(step)
        if not as_json:
            print(f"{len(steps)}. {step}", flush=True)
    if as_json:
        print_json({"steps": steps, "equal": True})


def make_key(
    kind: Annotated[
        str, typer.Option("--type", help="p256 (to receive, or to sign), or rsa (to wrap).")
    ] = "p256",
    sign: Annotated[
        bool, typer.Option("--sign", help="A P-256 key that signs: for a certificate.")
    ] = False,
    bits: Annotated[
        int | None,
        typer.Option(
            min=2048,
            max=4096,
            help=f"The size of an RSA key.  [default: {_RSA_BITS}]",
            show_default=False,
        ),
    ] = None,
    key_id: Annotated[
        str | None,
        typer.Option("--id", metavar="ID", help="In hexadecimal.  [default: a random one]"),
    ] = None,
    label: Annotated[str, typer.Option(help="The label that tools show.")] = "CipherMQ",
    module: ModuleOption = None,
    token: TokenOption = None,
    pin_file: PinFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a key on the token. It never leaves the token."""
    from ciphermq.crypto.keystore.pkcs11 import discovery

    if kind not in {"p256", "rsa"} or (kind == "rsa" and sign):
        raise UsageError("--type is p256, with or without --sign, or rsa, which only wraps")
    chosen = discovery.key_id(key_id) if key_id is not None else None
    opened_token = tokens.open_token(module, token, pin_file)
    if kind == "rsa":
        made = opened_token.make_rsa(label, bits or _RSA_BITS, key_id=chosen)
    else:
        unused_options.warn_of({"--bits": bits}, "the key is P-256. For RSA, give --type rsa")
        made = opened_token.make_p256(label, may=("sign" if sign else "derive",), key_id=chosen)
    about = next(each for each in opened_token.private_keys() if each.id == made.hex())
    if as_json:
        print_json(_key(about))
    else:
        print(f"Made the key {made.hex()} ({about.kind}) on {opened_token}.")


def wrap(
    key_id: IdOption,
    file: _FileArgument = None,
    identity: _IdentityOption = None,
    out: _OutOption = None,
    module: ModuleOption = None,
    token: TokenOption = None,
    pin_file: PinFileOption = None,
    pin_source: PinSourceOption = "prompt",
    pkcs1: Pkcs1Option = False,
    home: HomeOption = None,
    passphrase_file: PassphraseFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Encrypt a secret file, or an identity's private keys, with a key on the token.

    A program that uses the file then needs the token and its PIN once at each start. The
    unencrypted bytes may remain in the disk's free space, so encrypt a key before you first use it.
    """
    from ciphermq.crypto.keystore.pkcs11 import discovery
    from ciphermq.crypto.keystore.pkcs11.pin import check_source
    from ciphermq.identity import files, lookup
    from ciphermq.identity.tokens import wrap_file, wrap_identity

    identity = _target_identity(file, identity, out)
    check_source(pin_source, "--pin-source")
    chosen = discovery.key_id(key_id)
    if identity is not None:
        path = lookup.find_to_change(identity, home, "a change of its keys' protection")
        opened_token = _token_of(path, module, token, pin_file, pin_source)
        needed = exists(path / files.WRAPPED)
        phrase = passphrases.existing(passphrase_file, f"the private keys in {path}", needed=needed)
        wrap_identity(path, opened_token, chosen, phrase=phrase, pin_source=pin_source, pkcs1=pkcs1)
        done = path
    else:
        assert file is not None  # noqa: S101 - `_target_identity` has checked it
        unused_options.warn_of(
            {
                "--passphrase-file": passphrase_file,
                "--pin-source": tokens.explicit_pin_source(pin_source),
            },
            "it is only for --identity",
        )
        opened_token = tokens.open_token(module, token, pin_file)
        done = check_new(out) if out is not None else file
        wrap_file(file, done, opened_token, chosen, pkcs1=pkcs1)
    if as_json:
        print_json({"path": str(done), "token": opened_token.address.label, "id": chosen.hex()})
        return
    print(f"{done} can now be opened only with the key {chosen.hex()} on {opened_token}.")
    if identity is None:
        print("A server also needs a section [token] in its config.toml.")


def unwrap(
    file: _FileArgument = None,
    identity: _IdentityOption = None,
    out: _OutOption = None,
    module: ModuleOption = None,
    token: TokenOption = None,
    pin_file: PinFileOption = None,
    home: HomeOption = None,
    passphrase_file: PassphraseFileOption = None,
    no_passphrase: NoPassphraseOption = False,
    as_json: JsonOption = False,
) -> None:
    """Undo `wrap`: decrypt a file, or give an identity's keys a passphrase (or none) again."""
    from ciphermq.crypto.keystore.pkcs11.wrapping import read
    from ciphermq.identity import lookup
    from ciphermq.identity.tokens import unwrap_file, unwrap_identity

    identity = _target_identity(file, identity, out)
    passphrases.refuse_both(passphrase_file, no_passphrase=no_passphrase)
    if identity is not None:
        path = lookup.find_to_change(identity, home, "a change of its keys' protection")
        opened_token = _token_of(path, module, None, pin_file)
        address = opened_token.address
        if token not in {None, address.label, address.serial}:
            unused_options.warn("--token", f"identity.toml names {address}")
        phrase = None
        if not no_passphrase:
            phrase = passphrases.new(passphrase_file, f"the keys of {path.name!r}")
        unwrap_identity(path, opened_token, phrase=phrase)
        done, state = path, "not encrypted" if phrase is None else "under its passphrase"
    else:
        assert file is not None  # noqa: S101 - `_target_identity` has checked it
        if passphrase_file is not None:
            raise unused_options.refusal(
                "--passphrase-file",
                f"only an identity can have a passphrase, so {file} would be left unencrypted",
                "Leave out the option",
            )
        opened_token = tokens.open_token(module, token, pin_file, wrapped=read(file))
        done, state = check_new(out) if out is not None else file, "not encrypted"
        unwrap_file(file, done, opened_token)
    if as_json:
        print_json({"path": str(done), "in_clear": state == "not encrypted"})
        return
    print(f"{done} is now {state}.")


def _token_of(
    path: Path,
    module: Path | None,
    token: str | None,
    pin_file: Path | None,
    pin_source: str = "prompt",
) -> Token:
    """Open the token of the identity in `path`, or another token if `token` names one."""
    from ciphermq.identity.files import IdentitySettings
    from ciphermq.identity.tokens import open_token

    held = IdentitySettings.read(path).token
    if held is None or token not in {None, held.label, held.serial}:
        return tokens.open_token(module, token, pin_file)
    tokens.warn_of_other_settings(held, module, pin_source)
    return open_token(path, held, tokens.pin(pin_file, str(held.address())))


def _target_identity(file: Path | None, identity: str | None, out: Path | None) -> str | None:
    """Return the identity that the command applies to, or None if it applies to `file`."""
    if file is None and identity is None:
        identity = os.environ.get("CIPHERMQ_IDENTITY") or None
    if (file is None) == (identity is None):
        raise UsageError("give either a file or --identity")
    if identity is not None and out is not None:
        raise UsageError("--out is only for a file: an identity stays in its directory")
    return identity


def _key(key: KeyInfo) -> dict[str, Any]:
    import msgspec

    from ciphermq.crypto.keystore.pkcs11 import discovery

    return {**msgspec.to_builtins(key), "uses": discovery.uses(key)}


def _state(token: Any) -> str:
    if not token.initialised:
        return "not initialised"
    if token.pin_locked:
        return "PIN locked"
    return "one attempt left for the PIN" if token.pin_last_try else "ready"


group = typer.Typer(name="hsm", no_args_is_help=True, help="Keys on a hardware token (PKCS#11).")
group.callback()(lambda: refuse_on_windows("ciphermq hsm"))
group.command("list")(list_)
group.command()(roundtrip)
group.command("make-key")(make_key)
group.command()(wrap)
group.command()(unwrap)
