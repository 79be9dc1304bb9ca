"""``ciphermq identity``: make, show, move and renew identities."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciphermq._common import file_names
from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq.cli.common import passphrases, tokens
from ciphermq.cli.common.identities import (
    BrokerUrlOption,
    NoPassphraseOption,
    ReplaceOption,
    SuiteOption,
    describe,
    home_option,
    open_authority,
    suite_named,
    until,
)
from ciphermq.cli.common.options import HomeOption, JsonOption, complete_identities, home_directory
from ciphermq.cli.common.output import print_fields, print_json, print_table
from ciphermq.cli.identities import manual_renewal, passphrase, transfer
from ciphermq.cli.identities.crl_distribution import distributing_crl
from ciphermq.errors import AuthorityError, CipherMQError, UsageError

if TYPE_CHECKING:
    from ciphermq.deployment import Deployment


def add(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="One or more new names.")],
    url: BrokerUrlOption = None,
    suite: SuiteOption = None,
    replace: ReplaceOption = False,
    home: HomeOption = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    identity_passphrase_file: passphrases.NewIdentityPassphraseOption = None,
    no_passphrase: NoPassphraseOption = False,
    token: tokens.KeepOnTokenOption = None,
    key: tokens.KeyOption = None,
    signing_key: tokens.SigningKeyOption = None,
    module: tokens.ModuleOption = None,
    pin_file: tokens.PinFileOption = None,
    pin_source: tokens.PinSourceOption = "prompt",
    as_json: JsonOption = False,
) -> None:
    """Make an identity on the CA's machine, with the certificate and keys that a client needs."""
    from ciphermq.crypto.pki import production
    from ciphermq.deployment import Deployment, prepare_identity
    from ciphermq.identity import enrol
    from ciphermq.transport.address import parse_url

    passphrases.refuse_both(
        identity_passphrase_file, no_passphrase=no_passphrase, given=passphrases.given_for_identity
    )
    deployment = Deployment(home_directory(home))
    known_url, server_name = ("", "") if url else deployment.broker()
    url = url or known_url
    parse_url(url)
    paths = _new_directories(deployment, names)
    on_token = tokens.TokenOptions(token, key, signing_key, module, pin_file, pin_source)
    plan = tokens.plan(on_token, suite_named(suite))
    if len(names) > 1 and (key or signing_key not in {None, "new"}):
        raise UsageError(
            "a key on a token can belong to only one identity: give one name, or have new keys made"
        )
    authority = open_authority(deployment, passphrase_file)
    phrases: dict[str, str | None] = dict.fromkeys(names)
    if not no_passphrase:
        # Ask for all passphrases first, so that a refused answer leaves nothing half done.
        for name in names:
            phrases[name] = passphrases.new(
                identity_passphrase_file,
                f"the keys of {name!r}",
                given=passphrases.given_for_identity,
            )
    made = []
    for name, path in paths.items():
        with distributing_crl(deployment, authority):
            enrol.create(
                path,
                name=name,
                url=url,
                server_name=server_name,
                authority=authority,
                now_ms=now_ms(),
                passphrase=phrases[name],
                suite=suite_named(suite),
                replace=replace,
                plan=plan,
                rotation=prepare_identity(authority, name),
            )
        made.append(describe(path))
    unencrypted = [repr(entry["name"]) for entry in made if not entry["encrypted"]]
    if unencrypted and not no_passphrase:
        passphrases.warn_unprotected(f"the keys of {', '.join(unencrypted)}")
    if as_json:
        print_json(made)
        return
    for entry in made:
        print(f"Made {entry['name']} in {entry['directory']}, {until(entry)}.")
    tokens.print_kept_keys(plan)
    name = shell_words(names[-1])
    at = home_option(home)
    # Say which new identities won't be renewed automatically. If a name was mistyped in `ca enrol`,
    # the user would otherwise find out only when the certificate expires.
    enrolled = authority.enrolment.clients
    if enrolled and (others := [each for each in paths if each not in enrolled]):
        print(f"\nNot renewed automatically: {', '.join(others)}. To change that:")
        print(f"  ciphermq ca enrol {shell_words(*others)}{at}")
    print(f"\nNext:\n  ciphermq receive --identity {name}{at}")
    move = f"export {name}"
    # In production, decryption keys are replaced regularly, and the running client deletes the old
    # ones. `identity export` would leave a copy of the keys on this machine, where no client runs
    # to delete them. So suggest `identity mount --state`, which moves the keys instead of copying
    # them.
    if production.is_on(authority):
        move = f"mount {name} {name}/identity --state {name}/state"
    print(f"  ciphermq identity {move}{at}       to take it to another machine")


def _new_directories(deployment: Deployment, names: list[str]) -> dict[str, Path]:
    """Return the directory for each new identity, or raise `UsageError` if one is taken."""
    from ciphermq._common import volumes

    paths = {name: deployment.identity(name) for name in names}
    if not file_names.are_apart(names):
        raise UsageError("two of the names differ only in case, which Windows ignores")
    for name, path in paths.items():
        if not volumes.may_fill(path):
            raise UsageError(
                f"the identity {name!r} already exists in {path}; nothing is overwritten. "
                "If its key is lost, move that directory aside, and give --replace"
            )
    return paths


def list_(home: HomeOption = None, as_json: JsonOption = False) -> None:
    """List the identities on this machine. If the CA is here, also list its other clients."""
    from ciphermq.deployment import Deployment
    from ciphermq.identity import lookup

    deployment = Deployment(home_directory(home))
    found = [_described(path) for path in lookup.known(deployment.home)]
    found += _clients_on_other_machines(deployment, {entry["name"] for entry in found})
    if as_json:
        print_json(found)
        return
    if not found:
        print(
            f"No identity in {deployment.home.absolute()} or {lookup.user_directory()}. If there "
            "are some elsewhere, name their deployment with --home; `ciphermq init` and `ciphermq "
            "identity add` make new ones.",
            file=sys.stderr,
        )
        return
    rows = [
        (entry["name"], entry["status"], entry["not_after"], entry["directory"]) for entry in found
    ]
    print_table(("name", "status", "valid until", "directory"), rows)


def show(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME]",
            envvar="CIPHERMQ_IDENTITY",
            help="Name or directory.",
            autocompletion=complete_identities,
            show_default=False,
        ),
    ] = None,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show an identity's certificate, keys, dates and protections. Needs no passphrase."""
    from ciphermq.cli.common import protections
    from ciphermq.identity import lookup

    path = lookup.find_for_client(name, home)
    entry = describe(path)
    protected = protections.of_identity(path, entry)
    if as_json:
        print_json(entry | protections.as_json(protected))
        return
    warnings = entry.pop("warnings")
    keys = entry.pop("sealing_keys")
    if (token := entry["token"]) is not None:
        entry["token"] = f"{token['label'] or token['serial']}: {', '.join(token['keeps'])}"
    print_fields({**entry, "sealing_keys": f"{len(keys)}: {', '.join(keys)}"})
    protections.print_list(protected)
    for sentence in warnings:
        print(f"warning: {sentence}", file=sys.stderr)


def _described(path: Path) -> dict[str, Any]:
    """Describe an identity for a listing. A damaged one is marked "unusable" instead of raising."""
    try:
        return describe(path)
    except CipherMQError as error:
        unusable = {"name": path.name, "status": "unusable", "not_after": None}
        return {**unusable, "directory": str(path), "warnings": [str(error)]}


def _clients_on_other_machines(deployment: Deployment, here: set[str]) -> list[dict[str, Any]]:
    """Return the clients that the CA has certified and whose identities are on other machines."""
    from ciphermq.crypto.pki import revoke
    from ciphermq.identity import view

    try:
        certified = revoke.standing(deployment.authority())
    except AuthorityError:
        return []
    newest = {
        each.issued.name: each
        for each in certified
        if each.issued is not None and each.issued.is_client and each.issued.name not in here
    }
    now = now_ms()
    return [
        {
            "name": name,
            "status": "elsewhere" if (state := each.state(now)) == "valid" else state,
            "not_after": view.spell(each.issued.certificate.not_valid_after_utc),
            "directory": None,
        }
        for name, each in sorted(newest.items())
        if each.issued is not None
    ]


group = typer.Typer(
    name="identity", no_args_is_help=True, help="Make, show, move and renew identities."
)
group.command()(add)
group.command("list")(list_)
group.command()(show)
group.command()(manual_renewal.renew)
group.command("passphrase")(passphrase.of_identity)
group.command()(transfer.export)
group.command()(transfer.mount)
group.command("import")(transfer.import_)
group.command()(transfer.request)
