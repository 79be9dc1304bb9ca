"""The systemd unit that runs an application's `Service` with ``ciphermq run``.

Nothing here imports the application. Root installs the unit, and must not run code that the
application's user can change. The import may also need variables that only the unit gets.
"""

from __future__ import annotations

import os
import re
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists, is_dir, is_file
from ciphermq.cli.common import passphrases
from ciphermq.cli.systemd import key_search, release_links, units
from ciphermq.errors import IdentityNotFound, UsageError

if TYPE_CHECKING:
    from ciphermq.identity.directory import IdentityDirectory

_UNIT: Final = """\
[Unit]
Description=CipherMQ service {description}
# At a shutdown, the service finishes its work before a broker or database on this machine stops.
After=network-online.target ciphermq.service postgresql.service
Wants=network-online.target
# Without this, systemd gives up after five quick failures.
StartLimitIntervalSec=0

[Service]
# The start fails if the application can't be imported, but not if a broker or database is late.
Type=notify
TimeoutStartSec=15min
User={user}
WorkingDirectory={directory}
{environment}# The application's own variables, such as DATABASE_URL, go into this file.
EnvironmentFile=-/etc/default/{name}
{secret}ExecStart={command}
SyslogIdentifier={name}
Restart=on-failure
# SIGHUP ends the service, and systemd counts that as a clean exit.
RestartForceExitStatus=SIGHUP
RestartSec=2
# Status 2 needs a person: a wrong setting, or a PIN that a token refused. Restarting would try
# that PIN until the token locks.
RestartPreventExitStatus=2
# After SIGTERM the running handlers finish, so the processes that they have started must go on.
KillMode=mixed
# The service asks systemd for as much more time as its handlers' timeouts need.
# When the machine shuts down, systemd waits for 30 minutes at most.
TimeoutStopSec=120
# If the kernel kills a job's child process for its memory, only that job fails.
OOMPolicy=continue
NoNewPrivileges=yes
# Only /usr, /boot and /etc are read-only, since handlers may write files wherever their user may.
ProtectSystem=full
ReadWritePaths={writable}

[Install]
WantedBy=multi-user.target
"""


def make_unit(
    target: str,
    home: Path,
    *,
    name: str | None,
    user: str | None,
    url: str | None,
    passphrase_file: Path | None,
) -> units.Unit:
    """Return a unit that runs the service `target`, ``MODULE:NAME``, in the current directory.

    The identity is the one in ``CIPHERMQ_IDENTITY``, or else has the name of the module's top-level
    package. By default, the unit is named after the identity, and the user is the owner of the
    current directory.
    """
    from ciphermq.client.environment import HOME_VARIABLE, IDENTITY_VARIABLE
    from ciphermq.deployment import ADMINISTRATOR
    from ciphermq.identity.directory import STATE_VARIABLE, IdentityDirectory
    from ciphermq.identity.files import IdentitySettings
    from ciphermq.transport.address import parse_url

    directory, home = _working_directory(), home.absolute()
    package = _find_package(target, directory)
    keys = IdentityDirectory(_find_identity(os.environ.get(IDENTITY_VARIABLE), package, home))
    client = IdentitySettings.read(keys.path).name
    # An operator's shell often has CIPHERMQ_IDENTITY set to the administrator, but a service must
    # not run with those rights.
    if client == ADMINISTRATOR:
        raise UsageError(
            f"the identity {client!r} is the administrator's: set {IDENTITY_VARIABLE} to the "
            "service's identity"
        )
    name = name or _default_name(client)
    user = user or _default_user(directory)

    words = [*units.executable("ciphermq", "ciphermq"), "run", target]
    if url is not None:
        parse_url(url)
        words += ["--url", url]
    variables = {IDENTITY_VARIABLE: keys.path, "PYTHONUNBUFFERED": "1"}
    # Set CIPHERMQ_HOME only if the service's identity is in `home`. Otherwise `home` may be a
    # development deployment that was copied with the code, and the service would prefer an identity
    # in there to the one in CIPHERMQ_IDENTITY.
    if keys.path.is_relative_to(home):
        variables[HOME_VARIABLE] = home
    owned = [keys.path]
    if keys.mounted:
        variables[STATE_VARIABLE] = keys.state.parent
        owned.append(keys.state.parent)
    secret, option = _passphrase(keys.path, passphrase_file)
    text = _UNIT.format(
        description=client,
        name=name,
        user=user,
        directory=str(directory).replace("%", "%%"),
        environment="".join(units.variable(key, str(value)) for key, value in variables.items()),
        secret=secret,
        command=units.command_line(words) + option,
        writable=units.quoted(str(owned[-1])),
    )
    _warn_of_user(user, directory, home)
    return units.Unit(
        name,
        text,
        user,
        owned=owned,
        needed=[*owned, directory / "*"],
        foreign_keys=_foreign_keys(keys, user),
        gets_databases=units.owner(directory) == user != "root",
    )


def check_replaceable(file: Path, target: str) -> None:
    """Raise `UsageError` if the unit in `file` runs another service than `target`.

    A unit is named after its identity. If ``CIPHERMQ_IDENTITY`` is still exported from installing
    another service, the new unit gets the same name and would overwrite that service's unit.
    """
    text = units.read(file)
    command = re.search(r'^ExecStart=.*? run ("[^"]*"|\S+)', text, re.MULTILINE)
    if command is not None and command[1] != units.command_line([target]):
        raise UsageError(
            f"{file} already runs {command[1]}. If {target} is another service, set "
            f"CIPHERMQ_IDENTITY to its own identity. To replace the unit, add --name "
            f"{shell_words(file.stem)}"
        )


def _working_directory() -> Path:
    directory = release_links.working_directory()
    # systemd doesn't support quoting in WorkingDirectory, so some paths can't be written there.
    if not str(directory).isprintable() or str(directory).endswith((" ", "\\")):
        raise UsageError(f"systemd can't use {str(directory)!r} as a working directory: rename it")
    if directory != Path.cwd():
        units.warn(
            f"the unit follows the link in {directory}. If a deploy moves that link, a SQLite file "
            f"in {Path.cwd()} is left behind: keep databases outside of that directory"
        )
    elif (linked := release_links.through_current(directory)) != directory:
        units.warn(f"the unit stays in {directory} after a deploy: install it from {linked}")
    return directory


def _foreign_keys(own: IdentityDirectory, user: str) -> list[Path]:
    """Return the directories with other keys that `user` would get along with a mounted identity's
    state directory.
    """
    from ciphermq.identity.files import SEALING

    if not own.mounted:
        return []
    found = []
    for directory in key_search.key_directories(own.state.parent):
        if directory in (own.path, own.state) or units.owner(directory) == user:
            continue
        # Services of one user may share CIPHERMQ_STATE_HOME. Until the first of them is installed,
        # all their states belong to root.
        is_state = directory.parent == own.state.parent and exists(directory / SEALING)
        if is_state and directory.stat().st_uid == 0:
            units.warn(
                f"{user} also gets the keys in {directory}: a service of another user needs its "
                "own CIPHERMQ_STATE_HOME"
            )
        else:
            found.append(directory)
    return found


def _find_package(target: str, directory: Path) -> str:
    """Return the name of the file or top-level package that `target` names, if that exists."""
    module = target.partition(":")[0]
    if module.endswith(".py") or "/" in module:
        if not is_file(Path(module).with_suffix(".py")):
            raise UsageError(f"there is no file {module!r} in {directory}")
        return Path(module).stem
    package = module.partition(".")[0]
    places = [str(directory), str(directory / "src")]
    if not package or not (PathFinder.find_spec(package, places) or find_spec(package)):
        raise UsageError(
            f"{target!r} is not broker, proxy or renewal, and no module {package!r} is installed "
            f"or in {directory}: for a service, run this in the application's directory"
        )
    return package


def _find_identity(selector: str | None, package: str, home: Path) -> Path:
    from ciphermq.identity import lookup

    try:
        return lookup.find(selector or package, home).absolute()
    except IdentityNotFound as error:
        if selector:
            raise
        raise IdentityNotFound(
            f"{error}. If the service has another name than its module, set CIPHERMQ_IDENTITY"
        ) from None


def _default_name(client: str) -> str:
    name = f"ciphermq-{client.replace('.', '-')}"
    if name in ("ciphermq-proxy", "ciphermq-renewal"):
        raise UsageError(f"{name} is the name of CipherMQ's own unit: choose another with --name")
    return name


def _default_user(directory: Path) -> str:
    if directory.stat().st_uid == 0:
        raise UsageError(
            f"a service runs as the owner of its directory, but {directory} belongs to root: name "
            "the application's user with --user"
        )
    return units.owner(directory)


def _passphrase(identity: Path, file: Path | None) -> tuple[str, str]:
    """Return a line for the unit and an option for its command, to pass on the passphrase.

    Both are empty if the identity's keys are not encrypted.
    """
    from ciphermq.identity.files import WRAPPED, IdentitySettings
    from ciphermq.identity.identity import Identity

    what = f"the private keys in {identity}"
    if not exists(identity / WRAPPED):
        passphrases.warn_if_given(file, what)
        return "", ""
    found = units.passphrase(file, needed=f"the service needs the passphrase of {what}")
    # Test the passphrase now, because otherwise a wrong one would show only in systemd's journal.
    # Skip the test if the identity uses a hardware token, because opening it would also need the
    # PIN.
    if file is not None and IdentitySettings.read(identity).token is None:
        passphrases.unlock(file, what, lambda phrase: Identity.load(identity, phrase), needed=True)
    return found


def _warn_of_user(user: str, directory: Path, home: Path) -> None:
    from ciphermq.deployment import Deployment

    server = Deployment(home).server
    if user == "ciphermq" or (is_dir(server) and units.owner(server) == user):
        units.warn(
            f"{user} is the broker's user too, so the broker could read this service's "
            "keys and messages: give the service another user with --user"
        )
    if not units.may_write(user, directory):
        units.warn(
            f"{user} can't write to {directory}, so the service can't keep a SQLite file "
            f"there. If it needs to, give the directory to {user}"
        )
