"""``ciphermq ca list``, ``revoke`` and ``crl``: list and revoke certificates, and sign CRLs."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciphermq._common import textfile
from ciphermq._common.clock import now_ms
from ciphermq._common.presence import exists
from ciphermq.cli.common import passphrases
from ciphermq.cli.common.identities import home_option, open_authority
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import counted, print_json, print_table, printable
from ciphermq.cli.common.values import DurationParser
from ciphermq.cli.identities.crl_distribution import (
    check_distributed,
    distribute_crl,
)
from ciphermq.errors import UsageError

if TYPE_CHECKING:
    from cryptography import x509

    from ciphermq.crypto.pki.authority import CaDirectory
    from ciphermq.crypto.pki.crl import RevocationList
    from ciphermq.crypto.pki.issued import Issued
    from ciphermq.crypto.pki.revoke import CertificateStatus, RevocationTarget
    from ciphermq.deployment import Deployment


def list_(
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="Only these clients.", show_default=False),
    ] = None,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the certificates that the CA has issued, with owner, expiry and status.

    A CA that was taken over with `ca adopt` has no record of its earlier certificates. If you have
    revoked any of those, they are listed at the end, without a name.
    """
    from ciphermq.crypto.pki import revoke as revoking
    from ciphermq.deployment import Deployment

    authority = Deployment(home_directory(home)).authority()
    found = [_described(each) for each in revoking.standing(authority)]
    if names:
        found = [entry for entry in found if entry["name"] in names]
    if as_json:
        print_json(found)
        return
    rows = [
        (
            entry["name"],
            entry["use"],
            entry["serial"],
            entry["not_after"] and entry["not_after"][:10],
            entry["status"] if entry["revoked"] is None else _revocation_text(entry),
        )
        for entry in found
    ]
    print_table(("name", "use", "serial", "valid until", "status"), rows)


def revoke(
    what: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME_OR_SERIAL...",
            help="Client names (revokes all their certificates); serial numbers; or certificate "
            "files.",
            show_default=False,
        ),
    ],
    reason: Annotated[
        str,
        typer.Option(
            help="unspecified, keyCompromise, affiliationChanged, superseded, "
            "cessationOfOperation or privilegeWithdrawn."
        ),
    ] = "unspecified",
    unknown: Annotated[
        bool,
        typer.Option(
            "--unknown",
            help="Also accept serial numbers that the CA doesn't know, as after `ca adopt`.",
        ),
    ] = False,
    home: HomeOption = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Revoke certificates for good, and install the new revocation list (CRL) on this machine.

    A running broker with the new CRL disconnects the revoked clients within seconds, and receivers
    refuse those clients' messages, including the ones that already wait in queues. If one of the
    arguments matches no certificate, nothing is done. The command can be repeated.

    A serial number or a file also revokes the other certificates of the same key if the reason is
    keyCompromise, or if the CA has replaced that key. Once the CA has enrolled anybody for renewal,
    it does so for every reason except superseded.
    """
    from ciphermq.crypto.pki import revoke as revoking
    from ciphermq.deployment import Deployment

    deployment = Deployment(home_directory(home))
    flag = revoking.reason_named(reason)
    targets = revoking.find(deployment.authority(), what, unknown=unknown)
    # These warnings come before the prompt for the passphrase, so that a person can still press
    # Ctrl-C.
    _warn_of_waiting_messages(deployment.authority(), targets, home_option(home))
    if flag.value == "superseded":
        _warn_unless_superseded(deployment.authority(), targets)
    authority = open_authority(deployment, passphrase_file)
    before = authority.revocation_list()
    targets = revoking.revoke(authority, targets, flag, now_ms())
    crl = authority.revocation_list()
    fresh = [target for target in targets if target.serial not in before.serials]
    # Distribute the CRL even if nothing new was revoked, because an earlier run may have been
    # stopped before this step.
    places, missed = distribute_crl(deployment, authority)
    if as_json:
        entries = [
            {**_certificate_fields(target.serial, target.issued), "already": target not in fresh}
            for target in targets
        ]
        print_json({"revoked": entries, "revocation_list": crl_fields(crl), "installed": places})
    else:
        for target in targets:
            _print_revoked(target, already=target not in fresh)
        _print_crl(crl, places, deployment, issued=bool(fresh))
    _warn(deployment, targets, home_option(home))
    if flag.value != "superseded":
        _warn_of_renewals(authority, targets, home_option(home))
    check_distributed(missed)


def crl(
    days: Annotated[
        int | None,
        typer.Option(
            parser=DurationParser(unit="d", whole=True),
            metavar="DAYS",
            help="Days that this CRL and later ones are valid; 0: as long as the issued "
            "certificates.  [default: as before, at first 0]",
            show_default=False,
        ),
    ] = None,
    home: HomeOption = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    as_json: JsonOption = False,
    number_in_batches: Annotated[
        bool | None,
        typer.Option(
            "--number-in-batches/--no-number-in-batches",
            help="Have clients put the number of this CRL and later ones into each batch, so "
            "that receivers notice a withheld CRL.  [default: as before; on for a new CA]",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Issue a new revocation list (CRL), and install it for the broker and identities here.

    By default, the CRL is valid for as long as the issued certificates. A malicious broker can hide
    a revocation by serving an older CRL until that one expires. A smaller --days shortens this
    time, but a timer must then run this command more often.
    """
    from msgspec import structs

    from ciphermq.crypto.pki.authority import MOST_DAYS
    from ciphermq.deployment import Deployment

    if days is not None and days > MOST_DAYS:
        raise UsageError(f"--days {days}: the CA itself is valid for {MOST_DAYS} days at most")
    deployment = Deployment(home_directory(home))
    authority = open_authority(deployment, passphrase_file)
    if days is not None:
        authority.choose(structs.replace(authority.policy, list_days=days))
    new = authority.issue_crl(now_ms=now_ms(), number_in_batches=number_in_batches)
    places, missed = distribute_crl(deployment, authority)
    if as_json:
        print_json({**crl_fields(new), "installed": places})
    else:
        _print_crl(new, places, deployment, issued=True)
    check_distributed(missed)


def crl_fields(crl: RevocationList) -> dict[str, Any]:
    """Describe a CRL for output."""
    from ciphermq.crypto.pki import dates
    from ciphermq.identity import view

    return {
        "number": crl.number,
        "revoked": len(crl.serials),
        "issued": view.spell(dates.from_ms(crl.this_update_ms)),
        "expires": view.spell(dates.from_ms(crl.next_update_ms)),
    }


# --- as text --------------------------------------------------------------------------------------


def _print_revoked(target: RevocationTarget, *, already: bool) -> None:
    fields = _certificate_fields(target.serial, target.issued)
    whose = fields["name"] or "a certificate that the CA doesn't know"
    until = f", valid until {fields['not_after'][:10]}" if fields["not_after"] else ""
    done = "Was revoked already" if already else "Revoked"
    print(f"{done}: {printable(whose)}, serial {fields['serial']}{until}.")


def _print_crl(
    crl: RevocationList, places: list[str], deployment: Deployment, *, issued: bool
) -> None:
    from ciphermq.crypto.pki import dates
    from ciphermq.crypto.pki.authority import REVOCATION_LIST

    done = "Issued" if issued else "Nothing changed in"
    print(
        f"{done} CRL {crl.number}, until {dates.to_text(crl.next_update_ms)}, with "
        f"{counted(len(crl.serials), 'certificate')} on it."
    )
    for place in places:
        print(f"  installed in {place}")
    if crl.grace_days is not None:
        print("`ciphermq ca renew` takes it to the broker: run that now, or wait for the timer.")
        return
    print(
        f"A broker on another machine needs {deployment.ca / REVOCATION_LIST} too, in place of "
        "its own CRL;\nit reads it within seconds, without a restart. Clients get it from their "
        "broker."
    )


def _warn_of_renewals(authority: CaDirectory, targets: list[RevocationTarget], at: str) -> None:
    from ciphermq.crypto.pki.enrolment import ENROLMENT
    from ciphermq.crypto.pki.forgotten import may_have_been_renewed

    if not exists(authority.path / ENROLMENT):
        return
    issued = [each.issued for each in targets if each.issued]
    for name in may_have_been_renewed(authority, issued, now_ms()):
        print(
            f"warning: renewals of {printable(name)} may be missing here, if the CA was restored "
            f"from a backup, and would still connect. Run `ciphermq ca renew{at}` now: it revokes "
            "those that the broker has",
            file=sys.stderr,
        )


def _warn_of_waiting_messages(
    authority: CaDirectory, targets: list[RevocationTarget], at: str
) -> None:
    """Say what the revocation destroys. The CA's machine may be offline, so no broker is asked."""
    revoked = authority.revocation_list().serials
    issued = [each.issued for each in targets if each.issued and each.serial not in revoked]
    senders = sorted({each.name for each in issued if each.is_client and not each.only_connects})
    if senders:
        print(
            f"warning: waiting messages of {printable(', '.join(senders))} become unreadable if a "
            f"revoked certificate has signed them. `ciphermq queues list{at}` shows where messages "
            f"wait, and `ciphermq peek QUEUE --all{at}` who has sent them",
            file=sys.stderr,
        )


def _warn_unless_superseded(authority: CaDirectory, targets: list[RevocationTarget]) -> None:
    """Warn of each target that is a client's newest certificate.

    After a change of key, `identity show` has the new serial number. Revoking that one by mistake
    would lose the client's waiting messages.
    """
    for target in targets:
        if target.issued is None or not target.issued.is_client:
            continue
        name = target.issued.name
        newest = authority.newest(name)
        if newest is not None and newest.certificate.serial_number == target.serial:
            print(
                f"warning: this is the newest certificate of {name}, so nothing has superseded it. "
                "After a change of key, revoke the old serial number, which `ciphermq ca list` "
                "shows",
                file=sys.stderr,
            )


def _warn(deployment: Deployment, targets: list[RevocationTarget], at: str) -> None:
    """Warn of results that the user may not expect, such as a revoked broker certificate."""
    from cryptography import x509

    from ciphermq.crypto.pki import names
    from ciphermq.crypto.pki import revoke as revoking
    from ciphermq.deployment import ADMINISTRATOR, SERVER_CERTIFICATE

    serials = {target.serial for target in targets}
    path = deployment.server / SERVER_CERTIFICATE
    said = []
    try:
        server: x509.Certificate | None = x509.load_pem_x509_certificate(textfile.read_pem(path))
    except (OSError, *names.UNREADABLE):
        server = None
    if server is not None and server.serial_number in serials:
        said.append(
            "the broker uses this certificate, and clients will refuse it: make another one with "
            f"`ciphermq ca server{at}`"
        )
    left = [
        each
        for each in revoking.standing(deployment.authority())
        if each.issued is not None and each.issued.is_client and each.revoked_ms is None
    ]
    named = {target.issued.name for target in targets if target.issued and target.issued.is_client}
    for name in sorted(named):
        others = [each for each in left if each.issued and each.issued.name == name]
        if others:
            numbers = ", ".join(names.format_serial(each.serial) for each in others)
            said.append(f"{name} still has a valid certificate: {numbers}")
    if ADMINISTRATOR in named and not any(
        each.issued and each.issued.name == ADMINISTRATOR for each in left
    ):
        said.append("there is no administrator until that identity is made again")
    for sentence in said:
        print(f"warning: {sentence}", file=sys.stderr)


# --- as JSON --------------------------------------------------------------------------------------


def _certificate_fields(serial: int, issued: Issued | None) -> dict[str, Any]:
    from ciphermq.crypto.pki import names
    from ciphermq.identity import view

    spelt = names.format_serial(serial)
    if issued is None:
        return {"name": None, "use": None, "serial": spelt, "not_after": None}
    use = "connects" if issued.only_connects else "client" if issued.is_client else "server"
    end = view.spell(issued.certificate.not_valid_after_utc)
    return {"name": issued.name, "use": use, "serial": spelt, "not_after": end}


def _described(each: CertificateStatus) -> dict[str, Any]:
    from ciphermq.crypto.pki import dates
    from ciphermq.identity import view

    when = each.revoked_ms
    return {
        **_certificate_fields(each.serial, each.issued),
        "status": each.state(now_ms()),
        "revoked": None if when is None else view.spell(dates.from_ms(when)),
        "reason": each.reason,
    }


def _revocation_text(entry: dict[str, Any]) -> str:
    reason = f" ({entry['reason']})" if entry["reason"] else ""
    return f"revoked {entry['revoked'][:10]}{reason}"
