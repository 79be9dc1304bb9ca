"""``ciphermq init``: make a CA, a broker's directory and an administrator at once."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from ciphermq._common.clock import now_ms
from ciphermq.cli.common import passphrases
from ciphermq.cli.common.identities import home_option
from ciphermq.cli.common.options import HOME_VARIABLE, JsonOption
from ciphermq.cli.common.output import print_json
from ciphermq.errors import UsageError

_DEFAULT = Path("ciphermq")


def init(
    directory: Annotated[
        Path,
        typer.Argument(
            metavar="[DIR]",
            envvar=HOME_VARIABLE,
            help="A new directory for the deployment.",
            show_envvar=False,
        ),
    ] = _DEFAULT,
    host: Annotated[
        list[str] | None,
        typer.Option(
            help="A host name or address that clients find the broker under; repeat it for more. "
            "The first goes into the clients' URL.  [default: localhost, 127.0.0.1, ::1]",
            show_default=False,
        ),
    ] = None,
    port: Annotated[int, typer.Option(min=0, max=65535, help="The broker's port.")] = 7443,
    listen: Annotated[
        str | None,
        typer.Option(
            help="Address the broker listens on.  [default: 127.0.0.1 if all hosts are this "
            "machine, else 0.0.0.0]",
            show_default=False,
        ),
    ] = None,
    passphrase_file: passphrases.CaPassphraseOption = None,
    identity_passphrase_file: passphrases.NewIdentityPassphraseOption = None,
    no_passphrase: Annotated[
        bool,
        typer.Option(
            "--no-passphrase", help="Don't encrypt the keys. For demonstrations and tests."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Make a certificate authority (CA), a broker's directory and an administrator's identity."""
    from ciphermq import deployment
    from ciphermq.client.identity.enrol import fingerprint_of
    from ciphermq.crypto.key_records import fingerprint

    if directory.is_dir() and any(directory.iterdir()):
        raise UsageError(f"{directory} is not empty: nothing is overwritten; choose another name")
    hosts = tuple(host or deployment.DEFAULT_HOSTS)
    ca_passphrase = admin_passphrase = None
    if not no_passphrase:
        ca_passphrase = passphrases.new_for_ca(passphrase_file)
        admin_passphrase = passphrases.new(
            identity_passphrase_file,
            "the administrator's keys",
            given=passphrases.given_for_identity,
        )
    made = deployment.make(
        directory,
        now_ms=now_ms(),
        passphrase=ca_passphrase,
        hosts=hosts,
        listen=listen,
        port=port,
        admin_passphrase=admin_passphrase,
    )
    if admin_passphrase is None and not no_passphrase:
        passphrases.warn_unprotected("the administrator's keys")
    url, _ = made.broker()
    digest = fingerprint_of(made.authority().certificate)
    if as_json:
        print_json(
            {
                "home": str(made.home),
                "url": url,
                "hosts": list(hosts),
                "config": str(made.config),
                "admin": str(made.admin),
                "authority_fingerprint": digest.hex(),
                "authority_encrypted": ca_passphrase is not None,
            }
        )
        return
    protection = "its key is under your passphrase"
    if ca_passphrase is None:
        protection = "its key is NOT ENCRYPTED (--no-passphrase): not for production"
    at = "" if directory == _DEFAULT else home_option(directory)
    server = "" if directory == _DEFAULT else f" --config {shlex.quote(str(made.config))}"
    print(
        f"""Made a deployment in {made.home}:

  ca/           the certificate authority; {protection}.
                It is needed only to issue. Keep it offline, and back it up.
  server/       all that the broker's machine needs. Copy this there, and nothing else.
  admin/        the administrator's identity
  identities/   will hold those that you add

Clients find the broker at {url}
(its certificate is for {", ".join(hosts)}).
The CA's fingerprint, to compare by telephone:
  {fingerprint(digest)}

Next:
  ciphermq server{server}
  ciphermq identity add alice{at}
  ciphermq identity add bob{at}"""
    )
