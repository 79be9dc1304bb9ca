"""``ciphermq keys``: a client's own keys, and the known keys of other clients."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Protocol

import typer

from ciphermq._common import system
from ciphermq._common.clock import now_ms
from ciphermq._common.extensions import Seam
from ciphermq._common.limits import DAY
from ciphermq.cli.common.connecting import connected, load_identity
from ciphermq.cli.common.connection_options import ConnectionOptions, with_access
from ciphermq.cli.common.errors import exit_status
from ciphermq.cli.common.identities import describe
from ciphermq.cli.common.loop import run
from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.output import (
    counted,
    moment,
    print_fields,
    print_json,
    print_table,
    report,
)
from ciphermq.cli.common.values import DurationParser
from ciphermq.cli.extensions import add_command, command_of
from ciphermq.cli.identities import rotation
from ciphermq.errors import (
    CertificateKeyChanged,
    CipherMQError,
    IdentityError,
    TransportError,
    UnknownReceiver,
    UsageError,
)

if TYPE_CHECKING:
    from ciphermq.crypto.key_records import VerifiedRecord
    from ciphermq.identity.identity import Identity
    from ciphermq.identity.trust import KnownClient


class RecordExport(Protocol):
    """Exports an identity's signed public keys, for programs that don't get them from a broker."""

    def __call__(self, identity: Identity, folder: Path) -> list[Path]:
        """Write the records into `folder`, and return the written files."""


# The extension `amqp` registers here the function that does the work of `ciphermq keys export`. The
# command itself is defined in this module, because the extension's package is slow to import.
RECORD_EXPORTS: Final = Seam[RecordExport]("record_exports")

_ClientArgument = Annotated[
    str | None,
    typer.Argument(metavar="[NAME]", help="A client.  [default: your own]", show_default=False),
]
_OfflineOption = Annotated[
    bool, typer.Option("--offline", help="Show what this identity remembers; don't ask the broker.")
]


def list_(access: ConnectionOptions, as_json: JsonOption = False) -> None:
    """List the clients whose keys this identity has seen, or confirmed for CipherMQ 1.x."""
    trust_file = _trust_file(access)
    known, pins = trust_file.clients(), trust_file.v1_pins()
    entries = [
        {"client": name, **_trust_fields(known.get(name)), "one_x_key": pins.get(name)}
        for name in sorted(known.keys() | pins.keys())
    ]
    if as_json:
        print_json(entries)
        return
    rows = [
        (
            entry["client"],
            entry["trusted"],
            entry["version"],
            _short(entry["certificate_key"]),
            _short(entry["one_x_key"]),
        )
        for entry in entries
    ]
    print_table(("client", "trusted", "version", "certificate key", "1.x key"), rows)


def show(
    access: ConnectionOptions,
    name: _ClientArgument = None,
    offline: _OfflineOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show a client's public key, as this identity remembers it and as the broker has it."""
    from ciphermq.crypto import key_records

    path = _own_path(access)
    own = describe(path)
    if name is None or name == own["name"]:
        keys = own["sealing_keys"]
        if not keys:
            raise IdentityError("; ".join(own["warnings"]))
        about = {
            "client": own["name"],
            "suite": own["suite"],
            "key_id": keys[0],
            "former_keys": len(keys) - 1,
            "version": own["key_record_version"],
            "not_after": own["key_record_not_after"],
            "certificate_key": own["certificate_key_sha256"],
        }
        schedule, warnings = rotation.describe(path, now_ms())
        _print(about | schedule, as_json)
        _warn([*own["warnings"], *warnings])
        return
    about = {"client": name}
    problem: CipherMQError | None = None
    if not offline:
        try:
            record = _fetch_key_record(access, load_identity(access), name)
            about |= _described(record)
            _warn([key_records.warning(record, now_ms())])
        except TransportError as error:
            print(f"ciphermq: the broker could not be asked: {error}", file=sys.stderr)
        except CipherMQError as error:
            problem = error
    trust_file = _trust_file(access)
    known, pin = trust_file.known(name), trust_file.v1_pin(name)
    if known is not None:
        about |= _trust_fields(known)
    if pin is not None:
        about["one_x_key"] = pin
        if isinstance(problem, UnknownReceiver):
            problem = None  # a CipherMQ 1.x client has no key record, so that is no error
    elif problem is None and len(about) == 1:
        problem = UnknownReceiver(
            f"this identity knows no key of {name!r}, since it never sent to it"
        )
    if len(about) > 1:
        _print(about, as_json)
    if problem is not None:
        raise problem


def fingerprint(
    access: ConnectionOptions,
    name: _ClientArgument = None,
    offline: _OfflineOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show the fingerprint of a client's certificate key, for two people to compare."""
    from ciphermq.crypto.key_records import fingerprint as spell

    path = _own_path(access)
    own = describe(path)
    name = name or own["name"]
    if name == own["name"]:
        digest, how = own["certificate_key_sha256"], "own"
        if digest is None:
            raise UnknownReceiver(f"{name!r} has no certificate yet, so it has no fingerprint")
    else:
        known = _trust_file(access).known(name)
        if known is not None:
            digest, how = known.pin, _how(known)
        elif offline:
            raise UnknownReceiver(
                f"this identity knows no key of {name!r}: repeat the command without --offline"
            )
        else:
            record = _fetch_key_record(access, load_identity(access), name)
            digest, how = record.certificate_key_sha256.hex(), "on first sight"
    if as_json:
        print_json({"client": name, "certificate_key": digest, "trusted": how})
        return
    print(f"{name} ({how}):\n  {spell(bytes.fromhex(digest))}")


def trust(
    access: ConnectionOptions,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A client.")],
    fingerprint: Annotated[
        str | None,
        typer.Option(
            "--fingerprint",
            help="The certificate key's fingerprint, which NAME gave you separately.",
            show_default=False,
        ),
    ] = None,
    one_x: Annotated[
        bool,
        typer.Option("--one-x", help="The fingerprint is of NAME's key for CipherMQ 1.x."),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Trust the certificate key that NAME has at the moment, after comparing fingerprints.

    With --fingerprint, only the key with that fingerprint is trusted, and the broker is not asked.
    """
    from ciphermq.crypto import key_records

    _warn_if_forgotten(access)
    if one_x:
        if fingerprint is None:
            raise UsageError(
                "a key of CipherMQ 1.x has no certificate: give its fingerprint with --fingerprint"
            )
        digest = key_records.parse_fingerprint(fingerprint)
        _trust_file(access).trust_v1(name, digest)
        if as_json:
            print_json({"client": name, "one_x_key": digest.hex(), "trusted": "by hand"})
        else:
            print(f"Trusted from now on as the 1.x key of {name}:\n  {digest.hex()}")
        return
    if fingerprint is not None:
        digest = key_records.parse_fingerprint(fingerprint)
        trust_file = _trust_file(access)
    else:
        # Without a terminal, the command needs --fingerprint. Check that before connecting.
        _check_terminal()
        identity = load_identity(access)
        trust_file = identity.trust
        digest = _current_certificate_key(access, identity, name)
        known = trust_file.known(name)
        if known is not None and known.pin != digest.hex():
            before = key_records.fingerprint(bytes.fromhex(known.pin))
            print(f"So far, this identity trusts the key\n  {before}", file=sys.stderr)
        print(
            f"The broker says that {name} has the key\n  {key_records.fingerprint(digest)}",
            file=sys.stderr,
        )
        typer.confirm(
            f"Has the owner of {name} confirmed this fingerprint to you?", abort=True, err=True
        )
    trust_file.trust(name, digest, now_ms())
    if as_json:
        print_json({"client": name, "certificate_key": digest.hex(), "trusted": "by hand"})
        return
    print(f"Trusted from now on for {name}:\n  {key_records.fingerprint(digest)}")


def forget(
    access: ConnectionOptions,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A client.")],
    as_json: JsonOption = False,
) -> None:
    """Remove the trusted CipherMQ 1.x key of NAME. Nothing is sealed to it any more.

    The trusted key of a client's certificate can't be removed, because a malicious broker could
    then offer a different key. Replace such a key with `keys trust`.
    """
    _warn_if_forgotten(access)
    if not _trust_file(access).forget_v1(name):
        raise UnknownReceiver(f"no 1.x key of {name!r} is trusted")
    report(f"The 1.x key of {name} is removed.", {"client": name}, as_json=as_json)


def renew(
    access: ConnectionOptions,
    new_key: Annotated[
        bool,
        typer.Option(
            "--new-key",
            help="Make a new sealing key (with a rotation schedule, a new seed). Other copies of "
            "the identity won't have it. The old key still opens messages that were sealed to "
            "it.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Sign a new record of your own key, and register it with the broker.

    If the broker can't be reached, the command fails but keeps the new record. The record is
    registered when this identity next receives messages, or you can run the command again.
    """
    from ciphermq.crypto.pki import dates
    from ciphermq.protocol import keyrecord

    identity = load_identity(access)
    made = identity.rotate_key(now_ms()) if new_key else identity.make_key_record(now_ms())
    said = keyrecord.parse(made).record
    failure = None
    try:
        run(_register(access, identity))
    except TransportError as error:
        failure = error
        print(f"ciphermq: not registered yet: {error}", file=sys.stderr)
    if as_json:
        print_json(
            {
                "client": said.client,
                "key_id": said.key_id,
                "version": said.version,
                "not_after": moment(said.not_after_ms),
                "registered": failure is None,
            }
        )
    else:
        where = "is registered" if failure is None else "will be registered when it next receives"
        print(
            f"The key {said.key_id.hex()} of {said.client}, until "
            f"{dates.to_text(said.not_after_ms)}, {where}."
        )
    if failure is not None:
        raise typer.Exit(exit_status(failure))


def export(
    access: ConnectionOptions,
    folder: Annotated[Path, typer.Argument(help="The folder. It is made if it is missing.")],
    as_json: JsonOption = False,
) -> None:
    """Export your signed public key to a folder, for programs that encrypt through RabbitMQ.

    Sealing proxies and `ciphermq.amqp` read receivers' keys from such a folder. The command also
    exports your groups' public keys and your CRLs. None of these files is secret.
    """
    export_records = RECORD_EXPORTS.get("amqp", needed_by="ciphermq keys export", extension="amqp")
    written = export_records(load_identity(access), folder)
    names = ", ".join(str(path) for path in written)
    report(f"Wrote {names}.", {"files": [str(path) for path in written]}, as_json=as_json)


def prune(
    access: ConnectionOptions,
    older_than: Annotated[
        float,
        typer.Option(
            "--older-than",
            parser=DurationParser(unit="d"),
            metavar="DAYS",
            help="Only keys that were replaced this long ago.",
            show_default=False,
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Delete your former decryption keys, to limit what a thief of this identity could read.

    Messages that were encrypted for those keys can't be opened any more. So any such message that
    still waits in a queue, as a dead letter or at a sender is lost. The current key is kept. So are
    the keys that `keys schedule` manages, which are deleted automatically.
    """
    from ciphermq.identity import variable

    identity = load_identity(access)
    variable.refuse_change(identity.path, "the deletion of its keys")
    # The records of this identity's own groups are encrypted for some of its keys. Keep those keys,
    # because the identity needs them to change the groups.
    keep = identity.groups.own_keys()
    gone = identity.keys.prune(now_ms() - round(older_than * DAY * 1000), keep)
    said = f"Deleted {counted(len(gone), 'former sealing key')}."
    report(said, {"deleted": [key_id.hex() for key_id in gone]}, as_json=as_json)


# --- helpers --------------------------------------------------------------------------------------


def _check_terminal() -> None:
    # Without a terminal, nobody can compare the fingerprint. The command would then trust any key
    # that the broker offers.
    if not system.is_terminal(sys.stdin):
        raise UsageError("there is no terminal to compare fingerprints at: use --fingerprint")


def _warn_if_forgotten(access: ConnectionOptions) -> None:
    """Warn if the identity comes from a variable, and so keeps no change of its trusted keys."""
    from ciphermq.identity import variable

    if variable.is_set() and variable.is_unpacked(_own_path(access)):
        print(
            f"warning: the identity comes from {variable.SECRET_VARIABLE}, so only this machine "
            "knows of this change, until it restarts. Run the command where the identity was "
            "exported, and export it again",
            file=sys.stderr,
        )


def _own_path(access: ConnectionOptions) -> Any:
    from ciphermq.identity import lookup

    return lookup.find_for_client(access.identity, access.home)


def _trust_file(access: ConnectionOptions) -> Any:
    from ciphermq.identity.directory import IdentityDirectory
    from ciphermq.identity.files import IdentitySettings

    path = _own_path(access)
    found = IdentityDirectory(path).trust()
    found.follows_keys = IdentitySettings.read(path).dedicated_issuer
    return found


def _fetch_key_record(access: ConnectionOptions, identity: Identity, name: str) -> VerifiedRecord:
    """Fetch and verify the newest key record of `name`. The identity remembers the record."""

    async def question() -> VerifiedRecord:
        async with connected(access, identity) as client:
            return await client.key_record(name)

    return run(question())


async def _register(access: ConnectionOptions, identity: Identity) -> None:
    from ciphermq.identity.replaced_keys import later_certificate

    async with connected(access, identity) as client:
        registered = await client.register_key()
    if later_certificate(identity, registered):
        raise IdentityError(
            f"the record is not registered, because the certificate key in {identity.path} has "
            f"been replaced: run the command where {identity.name!r} has its current key"
        )


def _current_certificate_key(access: ConnectionOptions, identity: Identity, name: str) -> bytes:
    """Return the hash of the certificate key that `name` has now, even if it is not trusted."""
    try:
        return _fetch_key_record(access, identity, name).certificate_key_sha256
    except CertificateKeyChanged:
        known = identity.trust.known(name)
        if known is None or known.offered is None:
            raise
        return bytes.fromhex(known.offered)


def _described(record: VerifiedRecord) -> dict[str, Any]:
    return {
        "suite": record.suite.name,
        "key_id": record.key_id.hex(),
        "not_before": moment(record.not_before_ms),
        "not_after": moment(record.not_after_ms),
    }


def _trust_fields(known: KnownClient | None) -> dict[str, Any]:
    if known is None:
        return dict.fromkeys(("version", "certificate_key", "trusted", "since", "refused_key"))
    return {
        "version": known.version,
        "certificate_key": known.pin,
        "trusted": _how(known),
        "since": moment(known.since_ms),
        "refused_key": known.offered,
    }


def _how(known: KnownClient) -> str:
    from ciphermq.identity.trust import ANY_KEY

    if known.pin == ANY_KEY:
        return "any key of the dedicated issuer"
    return "by hand" if known.by_hand else "on first sight"


def _warn(sentences: Iterable[str | None]) -> None:
    for sentence in filter(None, sentences):
        print(f"ciphermq: {sentence}", file=sys.stderr)


def _short(digest: str | None) -> str | None:
    return None if digest is None else f"{digest[:16]}…"


def _print(about: dict[str, Any], as_json: bool) -> None:
    from ciphermq.crypto.key_records import fingerprint as spell

    if as_json:
        print_json(about)
        return
    for digest in ("certificate_key", "refused_key"):
        if about.get(digest) is not None:
            about[digest] = spell(bytes.fromhex(about[digest]))
    print_fields(about)


group = typer.Typer(
    name="keys", no_args_is_help=True, help="Public keys: your own and those of others."
)
group.command("list")(with_access(list_))
group.command()(with_access(show))
group.command()(with_access(fingerprint))
group.command()(with_access(trust))
group.command()(with_access(forget))
group.command()(with_access(renew))
group.command()(with_access(export))
group.command()(with_access(prune))
group.command()(with_access(rotation.schedule))
add_command(group, command_of("v1", "keys make"))
add_command(group, command_of("v1", "keys offer"))
