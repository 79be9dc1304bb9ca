"""The systemd units that run ``ciphermq ca renew`` every hour, on the CA's machine."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq._common import key_service
from ciphermq.cli.common import passphrases
from ciphermq.cli.systemd import changeable_code, units
from ciphermq.errors import PassphraseError, SecretDamaged, UsageError

if TYPE_CHECKING:
    from ciphermq.deployment import Deployment

TIMER: Final = """\
[Unit]
Description=Renew CipherMQ certificates every hour

[Timer]
OnCalendar=hourly
# A run that was missed while the machine was off is made up for.
Persistent=true

[Install]
WantedBy=timers.target
"""

_SERVICE: Final = """\
[Unit]
Description=Renew CipherMQ certificates, and publish a CRL
# A run at the boot needs the broker. The command itself waits for a broker on another machine.
After=network-online.target ciphermq.service
Wants=network-online.target

[Service]
Type=oneshot
User={user}
{secret}ExecStart={command}
# A broker that stalls must not hold up the next run.
TimeoutStartSec=50min
UMask=0077
{protection}
ReadWritePaths={writable}
"""


def service_unit(
    home: Path,
    *,
    user: str | None,
    url: str | None,
    server_name: str | None,
    passphrase_file: Path | None,
    mounts: Path | None,
    installs: bool,
) -> str:
    """Return the unit that runs ``ciphermq ca renew``, by default as the CA directory's owner.

    If `installs` is true, also check that the passphrase command opens the CA, and that the unit's
    user can reach its files.
    """
    from ciphermq.cli.common.identities import unlock_authority
    from ciphermq.cli.identities.renewal import broker_of, check_mounts
    from ciphermq.deployment import Deployment

    deployment = Deployment(home.absolute())
    url, known_name = broker_of(deployment, url)
    server_name = server_name or known_name
    check_mounts(mounts)
    words = [*units.executable("ciphermq", "ciphermq"), "ca", "renew"]
    words += ["--home", str(deployment.home), "--url", url]
    if server_name:
        words += ["--server-name", server_name]
    writable = [deployment.ca]
    if mounts is not None:
        writable.append(mounts.absolute())
        words += ["--mounts", str(mounts.absolute())]
    secret, command = "", units.command_line(words)
    if deployment.authority().encrypted:
        secret, option = units.passphrase(
            passphrase_file, needed="the timer needs the CA's passphrase"
        )
        command += option
        # Test the passphrase now, because otherwise a wrong one would show only in systemd's
        # journal, at the next full hour.
        if passphrase_file is not None:
            unlock_authority(deployment, passphrase_file)
        elif installs:
            _check_command(deployment)
    else:
        passphrases.warn_if_given(passphrase_file, "the CA")
    user = user or units.owner(deployment.ca)
    if installs and (reason := units.unreachable(user, [each / "*" for each in writable])):
        raise UsageError(reason)
    if (path := changeable_code.find(Path(words[0]), user)) is not None:
        units.warn(
            f"the timer runs as {user} with the CA's key, but another user can change its code "
            f"through {path}: install the timer from a virtual environment that only root can "
            "change, such as /opt/ciphermq"
        )
    protection = units.hardening([Path(words[0]), *writable])
    if "PrivateTmp" not in protection:
        # `ca renew` writes a short-lived key to a temporary directory. This unit has no private
        # /tmp, and can write only to its `writable` directories. So use the CA's directory.
        secret += units.variable("TMPDIR", str(deployment.ca))
    return _SERVICE.format(
        user=user,
        secret=secret,
        command=command,
        protection=protection,
        writable=" ".join(units.quoted(str(path)) for path in writable),
    )


def _check_command(deployment: Deployment) -> None:
    """Open the CA as the unit will: with the passphrase command, ignoring $CIPHERMQ_PASSPHRASE."""
    setting = units.PASSPHRASE_COMMAND
    passphrase = key_service.fetch_secret(os.environ[setting], setting)
    try:
        deployment.open_authority(passphrase)
    except SecretDamaged:
        raise
    except PassphraseError:
        raise PassphraseError(
            f"the first line that {setting} has printed is not the CA's passphrase"
        ) from None
