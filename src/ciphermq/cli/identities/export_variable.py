"""``ciphermq identity export --variable``: prints an identity for a platform without disks."""

from __future__ import annotations

import sys
from pathlib import Path

from ciphermq._common.hints import shell_words
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists, is_dir
from ciphermq.cli.common import unused_options
from ciphermq.cli.common.options import home_directory
from ciphermq.cli.common.output import print_json
from ciphermq.errors import UsageError


@holds_secrets
def print_variable(
    name: str, home: Path | None, *, file: Path | None, passphrase_file: Path | None, as_json: bool
) -> None:
    """Print the value of ``CIPHERMQ_IDENTITY_SECRET`` for the identity `name`, and no other text.

    `file` and `passphrase_file` are the options of an ordinary export, which are refused here.
    """
    from ciphermq.identity import files, lookup, variable, variable_value

    if file is not None:
        raise UsageError("--variable prints the value, and writes no file: leave out FILE")
    if passphrase_file is not None:
        raise unused_options.refusal(
            "--passphrase-file", "--variable doesn't encrypt the value", "Leave out one of the two"
        )
    path = lookup.find_for_client(name, home)
    if variable.is_unpacked(path):
        # The operator may just have given the identity a new key, and would get the old one.
        raise UsageError(
            f"the identity would come from {variable.SECRET_VARIABLE} itself: unset that variable, "
            "or name the deployment with --home"
        )
    value = variable_value.encode(path)
    _check_enrolled(path, home)
    encrypted = exists(path / files.WRAPPED)
    if as_json:
        print_json(
            {"variable": variable.SECRET_VARIABLE, "value": value, "keys_in_clear": not encrypted}
        )
        return
    print(value)
    print(
        f"warning: these {len(value)} characters hold private keys, which work until you revoke "
        f"them. Store them only as the secret {variable.SECRET_VARIABLE}",
        file=sys.stderr,
    )
    _warn_of_local_broker(path)
    if encrypted:
        print(
            "warning: the keys stay encrypted, so each process also needs their passphrase. That "
            "protects them only if it comes from CIPHERMQ_PASSPHRASE_COMMAND, not from a variable "
            "beside them",
            file=sys.stderr,
        )


def _warn_of_local_broker(path: Path) -> None:
    from ciphermq.deployment import is_this_machine
    from ciphermq.identity.files import IdentitySettings
    from ciphermq.transport.address import parse_address, split_url

    url = IdentitySettings.read(path).url
    if url and all(is_this_machine(parse_address(each)[1][0]) for each in split_url(url)):
        print(
            f"warning: the identity connects to {url}, which no other machine can reach. On the "
            "platform, set CIPHERMQ_URL to the broker's public URL",
            file=sys.stderr,
        )


def _check_enrolled(path: Path, home: Path | None) -> None:
    """Raise `UsageError` if the identity's CA is here, and would not renew its certificate."""
    from ciphermq.crypto.pki import names
    from ciphermq.deployment import Deployment
    from ciphermq.identity import files

    deployment = Deployment(home_directory(home))
    if not is_dir(deployment.ca):
        return
    authority, certificate = deployment.authority(), files.read_certificate(path)
    is_ours = names.issued_by(certificate, authority.certificate)
    if is_ours and not authority.is_enrolled(certificate):
        name = names.client_id_of(certificate)
        raise UsageError(
            f"{name!r} is not enrolled for self-renewal, so its variable would stop working when "
            f"its certificate expires: run `ciphermq ca enrol {shell_words(name)}`"
        )
