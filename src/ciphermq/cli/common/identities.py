"""Options and functions that the commands for identities share."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists, is_dir, matching_if_permitted
from ciphermq.cli.common import passphrases
from ciphermq.cli.common.options import HOME_VARIABLE, complete_identities
from ciphermq.errors import CipherMQError, IdentityError, UsageError

if TYPE_CHECKING:
    from cryptography import x509

    from ciphermq.crypto.pki.authority import Authority
    from ciphermq.crypto.pki.crl import RevocationList
    from ciphermq.deployment import Deployment
    from ciphermq.protocol.suites import Suite

NameArgument = Annotated[
    str,
    typer.Argument(metavar="NAME", help="The identity's name.", autocompletion=complete_identities),
]
NoPassphraseOption = Annotated[
    bool,
    typer.Option(
        "--no-passphrase", help="Use no passphrase: only file permissions protect the keys."
    ),
]
BrokerUrlOption = Annotated[
    str | None,
    typer.Option(
        "--url", help="The broker's URL.  [default: the deployment's]", show_default=False
    ),
]
MountsOption = Annotated[
    Path | None,
    typer.Option(
        help="Also replace the certificates and CRLs in this directory and its subdirectories, "
        "from which read-only mounts are made.",
        metavar="DIR",
        show_default=False,
    ),
]
ReplaceOption = Annotated[
    bool,
    typer.Option(
        "--replace",
        help="Replace a lost key: certify a new key for a name that the CA already knows.",
    ),
]
SuiteOption = Annotated[
    str | None,
    typer.Option(
        help="The suite that seals messages to it: MLKEM768_X25519, X25519 or P256.  [default: "
        "MLKEM768_X25519; in FIPS 140 mode P256]",
        show_default=False,
    ),
]


def suite_named(name: str | None) -> Suite | None:
    """Return the suite that ``--suite`` names, or None if the option was not given."""
    from ciphermq.protocol.suites import Suite

    if name is None:
        return None
    try:
        return Suite[name.upper()]
    except KeyError:
        allowed = ", ".join(Suite.__members__)
        raise UsageError(f"--suite {name!r}: it must be one of {allowed}") from None


def unlock_authority(deployment: Deployment, passphrase_file: Path | None) -> Authority:
    """Open the deployment's CA, with its passphrase if it needs one. This writes nothing."""
    needed = deployment.authority().encrypted
    return passphrases.unlock(passphrase_file, "the CA", deployment.open_authority, needed=needed)


def open_authority(
    deployment: Deployment, passphrase_file: Path | None, *, mounts: Path | None = None
) -> Authority:
    """Open the CA for a command that signs, and recover any revocations that it has forgotten.

    A CA that was restored from a backup may lack its latest CRLs. Copies of them are looked for in
    the deployment's directories, and under the directory `mounts` if that is given.
    """
    authority = unlock_authority(deployment, passphrase_file)
    # The renewal timer may run as a user who can read the CA's directory but not the identities.
    # Renewals must go on, so only warn.
    if is_dir(deployment.identities) and not os.access(deployment.identities, os.R_OK | os.X_OK):
        typer.echo(f"warning: the CRLs in {deployment.identities} can't be read", err=True)
    places = [deployment.server, deployment.admin, *matching_if_permitted(deployment.identities)]
    if mounts:
        places += [mounts, *matching_if_permitted(mounts)]
    _recover_forgotten_crls(authority, places)
    return authority


def _recover_forgotten_crls(authority: Authority, directories: list[Path]) -> None:
    """Give the CA back the revocations of any newer CRL of its own that is in `directories`.

    A CA that was restored from a backup doesn't know the CRLs that it has signed since. Its next
    CRL would replace those CRLs, and so undo their revocations.
    """
    from ciphermq.crypto.pki import crl_file
    from ciphermq.identity import files

    installed: set[bytes] = set()
    for path in directories:
        # Skip an unreadable CRL file. When the next CRL is distributed, the file is replaced or its
        # error is reported.
        with suppress(IdentityError):
            installed.update(files.read_crls(path))
    found = crl_file.signed_by(installed, [authority.certificate])
    _warn_of_slow_clock([authority.revocation_list(), *found])
    for crl in sorted(found, key=lambda each: each.number, reverse=True):
        own = authority.revocation_list()
        if (missing := crl.serials - own.serials) or crl.number > own.number:
            authority.catch_up(crl, now_ms())
            typer.echo(
                f"warning: the CA had forgotten its CRL {crl.number}, as after a restore, and has "
                f"taken it over (revocations added: {len(missing)}). Repeat any other revocation "
                "that came after the backup",
                err=True,
            )


def _warn_of_slow_clock(crls: list[RevocationList]) -> None:
    """Warn if one of `crls` is dated in the future by this machine's clock.

    This is only a warning, for two reasons. The clock may be right now and have been ahead when the
    CRL was signed, and then the fix is to sign a new CRL. Also, refusing could delay an urgent
    revocation.
    """
    from ciphermq.crypto.pki import dates

    last, now = max(crls, key=lambda crl: crl.this_update_ms), now_ms()
    if last.is_postdated(now):
        typer.echo(
            f"warning: the CA's CRL {last.number} is dated {dates.to_text(last.this_update_ms)}, "
            f"but this machine's clock says {dates.to_text(now)}. If the clock is behind, what the "
            "CA signs now expires too early: set the clock, then run `ciphermq ca crl`, and renew "
            "any certificate that this command issues",
            err=True,
        )


def check_new_key_is_encrypted(
    path: Path, file: Path | None, *, given: passphrases.Given = passphrases.given_passphrase
) -> None:
    """Object to a passphrase for a new key of the identity in `path`, if it is not encrypted.

    All key files of an identity share one password, so a new key can't be encrypted on its own.
    """
    from ciphermq.identity import files

    if not any(exists(path / name) for name in (files.WRAPPED, files.HSM_WRAPPED)):
        passphrases.check_unencrypted_key(
            file,
            f"the identity in {path} has no passphrase, so its new key is not encrypted either",
            "Leave out the option, or make a new identity with a passphrase",
            given=given,
        )


def check_new(path: Path) -> Path:
    """Return `path`, or raise `UsageError` if it exists.

    Commands call this before they create anything.
    """
    if exists(path):
        raise UsageError(f"{path} exists; nothing is overwritten: name another file")
    return path


def write_new(path: Path, data: bytes) -> None:
    """Write a private file that must not exist."""
    from ciphermq._common import disk

    try:
        # Root may export an identity into the broker's directory. The broker must not be able to
        # read that file, so don't hand the file over to the directory's owner.
        disk.write_file(path, data, hand_over=False)
    except FileExistsError:
        check_new(path)
        raise
    if path == Path("-"):
        typer.echo(
            f"warning: wrote a file named - ({path.absolute()}), and nothing to standard output",
            err=True,
        )


def describe(path: Path) -> dict[str, Any]:
    """Describe an identity without opening its keys."""
    from ciphermq.identity import view

    return view.describe(path, now_ms(), _renewed_certificate(path))


def _renewed_certificate(path: Path) -> x509.Certificate | None:
    """Return the certificate with which the CA beside the identity has renewed it, if any.

    An identity that runs elsewhere, as from a variable, renews its certificate there. The directory
    on the CA's machine keeps the first certificate, which says nothing about the identity's health.
    """
    from ciphermq.crypto.pki import names
    from ciphermq.deployment import Deployment
    from ciphermq.identity.directory import IdentityDirectory

    deployment = Deployment(path.absolute().parent.parent)
    with suppress(CipherMQError, OSError):  # the CA may be elsewhere, or belong to another user
        if path.absolute().parent == deployment.identities and is_dir(deployment.ca):
            authority, own = deployment.authority(), IdentityDirectory(path).certificate()
            newest = authority.newest(names.client_id_of(own))
            if (
                newest is not None
                and authority.is_enrolled(own)
                and newest.certificate.public_key() == own.public_key()
                and newest.certificate.not_valid_before_utc > own.not_valid_before_utc
            ):
                return newest.certificate
    return None


def home_option(home: Path | None) -> str:
    """Return ``--home DIR`` for a suggested command, or "" if the command doesn't need it."""
    if home is None or os.environ.get(HOME_VARIABLE) == str(home):
        return ""
    return f" --home {shell_words(home)}"


def until(entry: dict[str, Any]) -> str:
    """Return "valid until" and the date on which an identity expires."""
    return f"valid until {entry['not_after'][:10]}"
