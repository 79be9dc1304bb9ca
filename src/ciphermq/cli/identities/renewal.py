"""``ciphermq ca enrol`` and ``ca renew``: certificates that renew themselves."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq._common.limits import DAY
from ciphermq._common.presence import is_dir, is_file
from ciphermq.cli.common import passphrases
from ciphermq.cli.common.identities import (
    BrokerUrlOption,
    MountsOption,
    home_option,
    open_authority,
)
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import counted, print_fields, print_json, printable
from ciphermq.cli.common.values import DurationParser
from ciphermq.cli.identities.crl_distribution import check_distributed, distribute_crl
from ciphermq.cli.identities.revocation import crl_fields
from ciphermq.errors import CipherMQError, Unfinished, UsageError

if TYPE_CHECKING:
    from ciphermq.client.renewal.renewal_agent import RenewalRun
    from ciphermq.crypto.pki.authority import CaDirectory
    from ciphermq.crypto.pki.enrolment import Enrolment
    from ciphermq.deployment import Deployment

_YEAR: Final = 365

_TIMER_WAIT: Final = 300.0
"""For how many seconds a run of the timer waits for the broker.

systemd makes up for a missed run at the boot, when the broker may not listen yet. If the CRL has
expired meanwhile, no client can connect until a run succeeds.
"""


def _days_option(text: str, least: int) -> Any:
    parser = DurationParser(unit="d", whole=True, min=least, max=_YEAR)
    return typer.Option(parser=parser, metavar="DAYS", help=text, show_default=False)


def enrol(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...", help="Clients, which need not exist yet.", show_default=False
        ),
    ] = None,
    everybody: Annotated[
        bool, typer.Option("--all", help="All clients with a valid certificate, except `admin`.")
    ] = False,
    server: Annotated[
        bool, typer.Option("--server", help="The broker, by the hosts in server/server.crt.")
    ] = False,
    host: Annotated[
        list[str] | None,
        typer.Option(
            help="A host name or address of a server; repeat it for more.", show_default=False
        ),
    ] = None,
    remove: Annotated[
        bool, typer.Option("--remove", help="Stop renewing these automatically.")
    ] = False,
    days: Annotated[
        int | None,
        _days_option(
            "Days for which their certificates are valid.  [default: as before, at first 365]", 1
        ),
    ] = None,
    crl_days: Annotated[
        int | None, _days_option("Days that CRLs last, as `ca crl --days` sets them.", 1)
    ] = None,
    grace: Annotated[
        int | None,
        _days_option(
            "Days after an expiry in which `ca renew --recover` works.  [default: as before, at "
            "first 30]",
            0,
        ),
    ] = None,
    home: HomeOption = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Choose whose certificates renew themselves. Without arguments, show who is enrolled.

    An enrolled client or server requests a new certificate well before its old one expires, and `ca
    renew` issues it. Anyone who steals its key can request renewals too, until you revoke the
    certificate.

    --days also applies to the certificates that you issue by hand for enrolled clients and servers,
    but existing certificates keep their dates. With --grace 0, the broker refuses every expired
    certificate, so an old copy of an identity can't fetch the current one.
    """
    from msgspec import structs

    from ciphermq.deployment import Deployment

    deployment = Deployment(home_directory(home))
    clients = _clients(deployment, names or [], everybody=everybody)
    hosts = _hosts(deployment, host or [], server=server)
    if not (clients or hosts or everybody) and (days, crl_days, grace) == (None, None, None):
        authority = deployment.authority()
        _print_enrolment(authority, as_json=as_json)
        if not as_json:
            _print_uncertified(authority, authority.enrolment.clients)
        return
    authority = open_authority(deployment, passphrase_file)

    def change(old: Enrolment) -> Enrolment:
        return structs.replace(
            old,
            clients=_changed(old.clients, clients, remove=remove),
            hosts=_changed(old.hosts, hosts, remove=remove),
            days=old.days if days is None else days,
            grace_days=old.grace_days if grace is None else grace,
        )

    new = authority.enrol(change)
    if crl_days is not None:
        authority.choose(structs.replace(authority.policy, list_days=crl_days))
    authority.issue_crl(now_ms=now_ms())
    _, missed = distribute_crl(deployment, authority)
    _print_enrolment(authority, as_json=as_json)
    if not as_json and not remove:
        _print_uncertified(authority, clients)
        if new.active:
            print("\nNothing is renewed without the timer:")
            print(f"  ciphermq service install renewal{home_option(home)}")
    check_distributed(missed)


def _clients(deployment: Deployment, named: list[str], *, everybody: bool) -> list[str]:
    from ciphermq.crypto.pki import names
    from ciphermq.deployment import ADMINISTRATOR

    found = [names.check_issuable(name) for name in named]
    if everybody:
        found += [
            each.name
            for each in deployment.authority().newest_of_all()
            if each.name != ADMINISTRATOR and each.not_after_ms > now_ms()
        ]
    return found


def _hosts(deployment: Deployment, named: list[str], *, server: bool) -> list[str]:
    from ciphermq.crypto.pki import names, profiles
    from ciphermq.deployment import SERVER_CERTIFICATE
    from ciphermq.identity import files

    if server:
        if not is_file(deployment.server / SERVER_CERTIFICATE):
            raise UsageError(
                f"--server: {deployment.server / SERVER_CERTIFICATE} is not here; name the "
                "broker's hosts with --host"
            )
        certificate = files.read_certificate(deployment.server, SERVER_CERTIFICATE)
        named = [*named, *names.server_hosts(certificate)]
    return [profiles.spell_host(each).lower() for each in named]


def _changed(old: tuple[str, ...], named: list[str], *, remove: bool) -> tuple[str, ...]:
    if not remove:
        return tuple(sorted({*old, *named}))
    # A mistyped name must not look like a successful removal.
    if unknown := [each for each in named if each not in old]:
        raise UsageError(f"{unknown[0]!r} is not enrolled: nothing was changed")
    return tuple(each for each in old if each not in named)


def _print_enrolment(authority: CaDirectory, *, as_json: bool) -> None:
    enrolment = authority.enrolment
    about: dict[str, Any] = {
        "clients": list(enrolment.clients),
        "hosts": list(enrolment.hosts),
        "certificate_days": enrolment.days,
        "crl_days": authority.policy.list_days or None,
        "grace_days": enrolment.grace_days,
    }
    if as_json:
        print_json(about)
    else:
        print_fields(about | {key: ", ".join(about[key]) or None for key in ("clients", "hosts")})


def _print_uncertified(authority: CaDirectory, clients: Iterable[str]) -> None:
    if unknown := [name for name in clients if not authority.issued_to(name)]:
        print(f"\nNot certified yet: {', '.join(unknown)}")


def renew(
    recover: Annotated[
        bool,
        typer.Option(
            "--recover",
            help="Also renew certificates that have expired within the grace period: now, or when "
            "their holders ask.",
        ),
    ] = False,
    mounts: MountsOption = None,
    url: BrokerUrlOption = None,
    server_name: Annotated[
        str | None,
        typer.Option(
            help="The name in the broker's certificate.  [default: the URL's host]",
            show_default=False,
        ),
    ] = None,
    home: HomeOption = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Renew the certificates that enrolled clients and servers have asked for.

    The command fetches their requests from the broker, and publishes the new certificates there
    with a fresh CRL.

    `ciphermq service install renewal` sets up a timer that runs this command every hour. The
    results are logged to ca/renewal.log. The exit status is 1 if a broker or a --mounts directory
    could not be updated, or if the request of an enrolled client or server was refused. A request
    of a revoked or replaced key is only logged once that key's grace period has ended. As a unit of
    systemd, the command waits up to five minutes for a broker that is down.
    """
    from ciphermq._common import systemd
    from ciphermq.cli.common.loop import run
    from ciphermq.client.renewal import renewal_agent
    from ciphermq.deployment import Deployment

    deployment = Deployment(home_directory(home))
    url, name = broker_of(deployment, url)
    check_mounts(mounts)
    authority = open_authority(deployment, passphrase_file, mounts=mounts)
    wait = _TIMER_WAIT if systemd.has_started_this_process() else 0.0
    done = run(
        renewal_agent.run_once(
            authority, url, server_name=server_name or name or None, recover=recover, wait=wait
        )
    )
    written = _update_mounts(mounts, authority, done) if mounts else []
    _print_run(done, written, as_json=as_json)
    _warn_of_unknown_certificates(done)
    if recover:
        warn_of_lapsed(authority, authority.enrolment.clients)
    faults = [f"{where}: {why}" for where, why in done.failures.items()]
    if faults and not (done.published or written):
        faults.append("no broker has received the new CRL, so this command must run again")
    if refused := sum(each.needs_operator for each in done.outcomes.values()):
        faults.append(f"{counted(refused, 'request')} refused, see {authority.path}/renewal.log")
    if faults:
        raise Unfinished("; ".join(faults))


def _warn_of_unknown_certificates(done: RenewalRun) -> None:
    from ciphermq.crypto.pki.issued import issued_as

    holders = map(issued_as, done.unknown)
    commands = {f"identity renew {one.name}" if one.is_client else "ca server" for one in holders}
    for command in sorted(commands):
        print(
            "warning: the broker has a certificate that the CA has no record of, as after a "
            f"restore. If its holder has the same key as in the backup, run `ciphermq {command}`",
            file=sys.stderr,
        )


def broker_of(deployment: Deployment, url: str | None) -> tuple[str, str]:
    """Return the broker's URL and server name. Raises `UsageError` if `ca renew` can't run."""
    from ciphermq.transport.address import parse_url

    if not deployment.authority().enrolment.active:
        raise UsageError("nobody is enrolled: run `ciphermq ca enrol NAME... --server` first")
    url, name = (url, "") if url else deployment.broker()
    parse_url(url)
    return url, name


def warn_of_lapsed(authority: CaDirectory, names: Iterable[str]) -> None:
    """Warn of clients whose certificates have been expired for longer than the grace period.

    Those clients may have stopped asking for a renewal, and then appear in no other output.
    """
    before_ms = now_ms() - authority.enrolment.grace_days * DAY * 1000
    newest = (authority.newest(name) for name in names)
    if lapsed := [each.name for each in newest if each and each.not_after_ms < before_ms]:
        print(
            "warning: these certificates expired before the grace period, and are not renewed. "
            "For those still in use, run "
            f"`ciphermq identity renew {shell_words(*lapsed)} --out DIR`",
            file=sys.stderr,
        )


def check_mounts(mounts: Path | None) -> None:
    """Raise `UsageError` if ``--mounts`` names no directory."""
    if mounts is not None and not is_dir(mounts):
        raise UsageError(f"--mounts {mounts}: there is no such directory")


def _update_mounts(top: Path, authority: CaDirectory, done: RenewalRun) -> list[Path]:
    from ciphermq.identity import renewed_mounts

    written = []
    if not (directories := renewed_mounts.directories(top)):
        print(
            f"warning: --mounts: no certificate is in {top} or in a directory directly below it",
            file=sys.stderr,
        )
    for directory in directories:
        try:
            written += renewed_mounts.update(
                directory, authority, doubts_clock=done.is_clock_in_doubt
            )
        except (CipherMQError, OSError) as error:
            done.failures[str(directory)] = str(error)
    return written


def _print_run(done: RenewalRun, written: list[Path], *, as_json: bool) -> None:
    from ciphermq.crypto.pki import dates, names, renewing

    revoked = [
        {"name": renewing.name_of(each), "serial": names.format_serial(each.serial_number)}
        for each in done.revoked
    ]
    if as_json:
        print_json(
            {
                "requests": [each.fields() for each in done.outcomes.values()],
                "revocation_list": crl_fields(done.crl),
                "revoked": revoked,
                "written": [str(path) for path in written],
                "failures": done.failures,
            }
        )
        return
    print(f"Issued CRL {done.crl.number}, until {dates.to_text(done.crl.next_update_ms)}.")
    for each in done.outcomes.values():
        detail = each.reason or f"until {each.certificates[0].not_valid_after_utc:%Y-%m-%d}"
        print(printable(f"{each.result}: {each.name or 'a request'}: {detail}"))
    for entry in revoked:
        print(printable(f"Revoked: {entry['name']}, serial {entry['serial']}: its key is revoked."))
    if written:
        print(f"Wrote {counted(len(written), 'file')} for mounts.")
