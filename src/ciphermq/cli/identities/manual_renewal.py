"""``ciphermq identity renew``: renews certificates manually, on the CA's machine."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciphermq._common import file_names
from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists, is_dir, is_file
from ciphermq.cli.common import passphrases, unused_options
from ciphermq.cli.common.identities import (
    check_new,
    check_new_key_is_encrypted,
    home_option,
    open_authority,
    write_new,
)
from ciphermq.cli.common.options import HomeOption, JsonOption, complete_identities, home_directory
from ciphermq.cli.common.output import print_json
from ciphermq.cli.identities.crl_distribution import distributing_crl
from ciphermq.cli.identities.renewal import warn_of_lapsed
from ciphermq.errors import CipherMQError, Unfinished, UsageError

if TYPE_CHECKING:
    from ciphermq.crypto.pki.authority import Authority, CaDirectory
    from ciphermq.crypto.pki.issued import Issued
    from ciphermq.deployment import Deployment
    from ciphermq.identity.enrol import RenewedCertificates


def renew(
    name: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...",
            help="The identities' names.",
            autocompletion=complete_identities,
            show_default=False,
        ),
    ] = None,
    expiring: Annotated[
        bool,
        typer.Option(
            "--expiring",
            help="Renew the certificates that are in the last third of their lifetime, or have "
            "expired within the grace period. With names, check only those clients.",
        ),
    ] = False,
    new_key: Annotated[
        bool,
        typer.Option(
            "--new-key",
            help="Also replace the certificate's key and the sealing key. Everybody who knows the "
            "client must run `ciphermq keys trust`.",
        ),
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option(
            help="Also write the certificate to this file, for `ciphermq identity import` on the "
            "identity's machine; or to NAME.signed in this directory.  [default: NAME.signed, if "
            "that is another machine]",
            show_default=False,
        ),
    ] = None,
    url: Annotated[
        str | None, typer.Option(help="The broker's URL for that file.", show_default=False)
    ] = None,
    home: HomeOption = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    identity_passphrase_file: passphrases.IdentityPassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Give identities new certificates for their existing keys.

    With several names or --expiring, a failure for one identity doesn't stop the others, and --json
    prints a list.
    """
    from ciphermq.deployment import Deployment
    from ciphermq.identity import enrol, files

    deployment, names = Deployment(home_directory(home)), list(dict.fromkeys(name or ()))
    many = expiring or len(name or ()) > 1
    if not names and not expiring:
        raise UsageError("name the identities to renew, or use --expiring")
    if many:
        _check_for_many(out, new_key=new_key)
    if new_key:
        _check_for_new_key(deployment, names[0], identity_passphrase_file)
    else:
        unused_options.warn_of(
            {"--identity-passphrase-file": identity_passphrase_file},
            "without --new-key, the identity's keys are neither opened nor changed",
        )
    if expiring:
        known = deployment.authority()
        named, names = names, _expiring(known, names)
        warn_of_lapsed(known, named or known.enrolment.clients)
    targets = {each: _file_for(deployment, each, out) for each in names}
    broker = (url, "") if url else deployment.broker() if any(targets.values()) else ("", "")
    done: list[dict[str, Any]] = []
    failed = []
    replaced = _unrevoked_keys(deployment.authority(), names[0]) if new_key else []
    if targets:
        authority = open_authority(deployment, passphrase_file)
        with distributing_crl(deployment, authority):
            for each, file in targets.items():
                try:
                    if new_key:
                        path = deployment.identity(each)
                        phrase = passphrases.existing(
                            identity_passphrase_file,
                            f"the keys of {each!r}",
                            given=passphrases.given_for_identity,
                            needed=exists(path / files.WRAPPED),
                        )
                        renewed = enrol.renew_with_new_key(
                            path, authority=authority, now_ms=now_ms(), passphrase=phrase
                        )
                    else:
                        renewed = _renew_with_same_key(deployment, authority, each)
                    done.append(_write_and_describe(authority, each, renewed, file, broker))
                except (CipherMQError, OSError) as error:
                    if not many:
                        raise
                    failed.append(f"{each} ({error})")
    if as_json:
        print_json(done if many else done[0])
    else:
        _print_renewed(done, new_key=new_key)
        _print_how_to_retire(replaced, home)
    if failed:
        raise Unfinished(f"not renewed: {', '.join(failed)}")


def _check_for_many(out: Path | None, *, new_key: bool) -> None:
    if new_key:
        raise UsageError("--new-key takes one name: each new key must be confirmed by its senders")
    if out is not None and not is_dir(out):
        raise UsageError(f"--out {out}: several certificates need a directory that exists")


def _check_for_new_key(deployment: Deployment, name: str, passphrase_file: Path | None) -> None:
    path = deployment.identity(name)
    if not _is_here(deployment, name):
        raise UsageError(
            f"the key of {name!r} is not in {path}: on the machine that has it, run `ciphermq "
            f"identity request {shell_words(name)} --new-key`, and sign that here with `ciphermq "
            "ca sign --replace`"
        )
    check_new_key_is_encrypted(path, passphrase_file, given=passphrases.given_for_identity)


def _is_here(deployment: Deployment, name: str) -> bool:
    from ciphermq.crypto.pki.names import check_issuable
    from ciphermq.identity import files

    # A client on another machine may have a name that no directory on this system can have.
    if file_names.objection_below(deployment.identities, check_issuable(name)):
        return False
    return is_file(deployment.identity(name) / files.SETTINGS)


def _expiring(authority: CaDirectory, among: list[str]) -> list[str]:
    """Return the clients whose certificates are due for renewal.

    A client is left out if its certificate has been expired for longer than the CA's grace period,
    because it is probably no longer in use.
    """
    from ciphermq.crypto.pki import dates
    from ciphermq.crypto.pki.renewal_request import due_ms

    if unknown := [each for each in among if not authority.issued_to(each)]:
        raise UsageError(f"the CA never certified {unknown[0]!r}: nothing was renewed")
    now, grace_ms = now_ms(), authority.enrolment.grace_days * dates.DAY_MS
    return [
        each.name
        for each in authority.newest_of_all()
        if (not among or each.name in among)
        and due_ms([each.certificate]) <= now <= each.not_after_ms + grace_ms
    ]


def _file_for(deployment: Deployment, name: str, out: Path | None) -> Path | None:
    """Return the new file for an identity's certificate, or None if no file is needed."""
    is_here = _is_here(deployment, name)  # this also raises an error for an invalid name
    usual_name = file_names.escaped(f"{name}.signed")
    if out is None:
        return None if is_here else check_new(Path(usual_name))
    return check_new(out / usual_name if is_dir(out) else out)


def _renew_with_same_key(
    deployment: Deployment, authority: Authority, name: str
) -> RenewedCertificates:
    from ciphermq.identity import enrol

    if _is_here(deployment, name):
        return enrol.renew(deployment.identity(name), authority=authority, now_ms=now_ms())
    return enrol.renew_elsewhere(name, authority=authority, now_ms=now_ms())


def _write_and_describe(
    authority: Authority,
    name: str,
    renewed: RenewedCertificates,
    file: Path | None,
    broker: tuple[str, str],
) -> dict[str, Any]:
    """Write the certificate to `file`, if that is given, and describe the renewal."""
    from ciphermq.crypto.pki import names
    from ciphermq.identity import enrol, view

    certificate = renewed.certificate
    if file is not None:
        write_new(file, enrol.answer(authority, certificate, *broker, second=renewed.second))
    return {
        "name": name,
        "not_after": view.spell(certificate.not_valid_after_utc),
        "file": file and str(file),
        "serial": names.format_serial(certificate.serial_number),
    }


def _print_renewed(done: list[dict[str, Any]], *, new_key: bool) -> None:
    if not done:
        print("Renewed no certificate.")
    for each in done:
        name = each["name"]
        print(f"Renewed {name} until {each['not_after'][:10]}.")
        if each["file"]:
            print(
                f"Next, on the machine of {name}:\n  ciphermq identity import "
                f"{shell_words(each['file'])}"
            )
        if new_key:
            print(
                "Its certificate key is new: clients that know the old one stop sending to it "
                f"until they run\n  ciphermq keys trust {shell_words(name)}"
            )


def _unrevoked_keys(authority: CaDirectory, name: str) -> list[Issued]:
    """Return the last certificate of each key of `name` that is not revoked, oldest key first.

    The newest key need not be the one in use: an operator may have made a new key twice, or have
    revoked a new key to return to the old one.
    """
    from ciphermq.crypto.pki.revoked_keys import key_bytes

    signing = [each for each in authority.issued_to(name) if not each.only_connects]
    last = {key_bytes(each.certificate.public_key()): each for each in signing}
    revoked = authority.revocation_list().serials
    return [each for each in last.values() if each.certificate.serial_number not in revoked]


def _print_how_to_retire(replaced: list[Issued], home: Path | None) -> None:
    """Say how to revoke the keys of the certificates `replaced`, if there are any."""
    from ciphermq.crypto.pki import names

    if not replaced:
        return
    serials = " ".join(names.format_serial(each.certificate.serial_number) for each in replaced)
    print(
        "The old key still works. Restart every process that uses the identity, wait until no "
        "waiting message needs the old key, and redrive the dead letters that it has signed, "
        "because the revocation voids them: see docs/runbooks/keys.md#restart-every-process. "
        "Only then run\n"
        f"  ciphermq ca revoke {serials} --reason superseded{home_option(home)}"
    )
