"""``ciphermq service``: systemd units for a broker, a proxy, the CA's timer and applications."""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Final, Protocol

import typer

from ciphermq._common.extensions import Seam
from ciphermq._common.hints import shell_words
from ciphermq.cli.common.identities import BrokerUrlOption, MountsOption
from ciphermq.cli.common.options import HomeOption, home_directory
from ciphermq.cli.systemd import application_unit, renewal_timer, units
from ciphermq.errors import Unfinished, UsageError

_UNITS: Final = Path("/etc/systemd/system")

_OWN_OPTIONS: Final = {
    "broker": {"--config"},
    "proxy": {"--config"},
    "renewal": {"--url", "--passphrase-file", "--mounts", "--server-name"},
}
"""CipherMQ's own programs, each with the options that it takes besides the common ones."""
_SERVICE_OPTIONS: Final = {"--url", "--passphrase-file"}


class UnitMaker(Protocol):
    """A function that makes the systemd unit for an extension's program, such as the proxy."""

    def __call__(self, *, name: str, user: str, config: Path | None) -> str:
        """Return the text of the unit `name`. `config` is the value of ``--config``."""


SERVICE_UNITS: Final = Seam[UnitMaker]("service_units")

_BROKER: Final = """\
[Unit]
Description=CipherMQ broker
After=network-online.target
Wants=network-online.target
# Without this, systemd gives up after five quick failures, and a full disk lasts longer.
StartLimitIntervalSec=0

[Service]
User={user}
ExecStart={command}
# New certificates and CRLs are loaded at once; without this, within 5 seconds.
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
# A reload while Python itself starts ends the broker, and systemd counts that as a clean exit.
RestartForceExitStatus=SIGHUP
RestartSec=2
# Status 2 needs a person: a wrong setting, or a PIN that a token refused. Restarting would try
# that PIN until the token locks.
RestartPreventExitStatus=2
# SIGTERM drains: no new work, unacked deliveries may finish, then the journal is closed.
TimeoutStopSec=60
LimitNOFILE=65536
# The files that the broker makes are readable by this user alone.
UMask=0077
{protection}
ReadWritePaths={writable}

[Install]
WantedBy=multi-user.target
"""

service = typer.Typer(
    name="service",
    no_args_is_help=True,
    help="Run a broker, a proxy, renewals or your own services with systemd.",
)


@service.command()
def install(
    programs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PROGRAM]...",
            help="What to run: broker, proxy, renewal, or your services, each as MODULE:NAME.  "
            "[default: broker]",
            show_default=False,
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            "-c",
            help="The broker's config.toml, or the proxy's file.",
            show_default=False,
        ),
    ] = None,
    user: Annotated[
        str | None,
        typer.Option(
            "--user",
            help="The system user that runs it.  [default: ciphermq; for renewal, the CA's owner; "
            "for a service, the current directory's owner]",
            metavar="NAME",
            show_default=False,
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name",
            help="The unit's name.  [default: ciphermq, ciphermq-proxy, ciphermq-renewal or "
            "ciphermq-IDENTITY]",
            show_default=False,
        ),
    ] = None,
    directory: Annotated[
        Path, typer.Option("--directory", help="Where the unit file goes.")
    ] = _UNITS,
    show: Annotated[
        bool, typer.Option("--print", help="Print the unit, and write nothing.")
    ] = False,
    now: Annotated[
        bool, typer.Option("--now", help="Also run the commands that start it.")
    ] = False,
    home: HomeOption = None,
    url: BrokerUrlOption = None,
    passphrase_file: Annotated[
        Path | None,
        typer.Option(
            help="The file with the passphrase of the CA, for renewal, or of a service's identity. "
            "Otherwise the unit gets CIPHERMQ_PASSPHRASE_COMMAND.",
            show_default=False,
        ),
    ] = None,
    mounts: MountsOption = None,
    server_name: Annotated[
        str | None,
        typer.Option(
            help="For renewal: the name in the broker's certificate.  [default: the URL's host]",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Write a systemd unit, and print the commands that start it.

    A broker needs `--config`, the path of its config.toml. A proxy keeps its configuration in
    /var/lib/ciphermq-proxy unless `--config` names another file. `renewal`, on the CA's machine,
    is a timer that runs `ciphermq ca renew` every hour; `--url` and `--mounts` are for that.

    Name your own service as for `ciphermq run`. It runs in the current directory, with the identity
    in CIPHERMQ_IDENTITY, or else the identity that has the module's name. That identity is given to
    the unit's user. Put the service's environment variables into /etc/default/UNIT.

    Without `--now`, the command starts nothing, creates no user and changes no file's owner.
    """
    programs = programs or ["broker"]
    options = {
        "--config": config,
        "--url": url,
        "--passphrase-file": passphrase_file,
        "--mounts": mounts,
        "--server-name": server_name,
        "--name": name,
    }
    _check_options(programs, {option for option, value in options.items() if value is not None})
    for option, value in {"--name": name, "--user": user}.items():
        if value is not None:
            _check_name(value, option)

    def make_unit(program: str) -> units.Unit:
        if program == "broker":
            file = _broker_config(config, home)
            return _broker_unit(file, name or "ciphermq", user or "ciphermq")
        if program == "proxy":
            return _proxy_unit(config, name or "ciphermq-proxy", user or "ciphermq")
        return application_unit.make_unit(
            program,
            home_directory(home),
            name=name,
            user=user,
            url=url,
            passphrase_file=passphrase_file,
        )

    if programs == ["renewal"]:
        name = name or "ciphermq-renewal"
        text = renewal_timer.service_unit(
            home_directory(home),
            user=user,
            url=url,
            server_name=server_name,
            passphrase_file=passphrase_file,
            mounts=mounts,
            installs=not show,
        )
        files = {f"{name}.service": text, f"{name}.timer": renewal_timer.TIMER}
        steps = _start([f"{name}.timer"])
    else:
        made = [make_unit(program) for program in programs]
        files = _unit_files(made)
        if not show and name is None and programs[0] not in _OWN_OPTIONS:
            for target, unit in zip(programs, made, strict=True):
                application_unit.check_replaceable(directory / f"{unit.name}.service", target)
        steps = _steps(made, installs=not show and (now or directory == _UNITS))
    if show:
        print("\n".join(files.values()), end="")
    else:
        _install(files, directory, steps, now=now)


def _check_options(programs: Sequence[str], given: set[str]) -> None:
    """Raise `UsageError` if the programs and the `given` options don't go together."""
    if len(programs) > 1:
        if own := [program for program in programs if program in _OWN_OPTIONS]:
            raise UsageError(f"install `{own[0]}` with a command of its own")
        if "--name" in given:
            raise UsageError("--name is for one service: install each service separately")
    allowed = {"--name", *_OWN_OPTIONS.get(programs[0], _SERVICE_OPTIONS)}
    if programs == ["renewal"]:
        allowed.add("--config")  # earlier releases accepted this option and ignored it
    if wrong := sorted(given - allowed):
        takers = [f"`{program}`" for program, own in _OWN_OPTIONS.items() if wrong[0] in own]
        if wrong[0] in _SERVICE_OPTIONS:
            takers.append("a service")
        raise UsageError(f"{wrong[0]} is only for {' or '.join(takers)}")


def _unit_files(made: Sequence[units.Unit]) -> dict[str, str]:
    """Return the units' texts by the names of their files."""
    files: dict[str, str] = {}
    for unit in made:
        if (file := f"{unit.name}.service") in files:
            raise UsageError(
                f"two of these services would get the unit {unit.name}: install each service "
                "separately, with its own CIPHERMQ_IDENTITY or --name"
            )
        files[file] = unit.text
    return files


def _install(files: dict[str, str], directory: Path, steps: Sequence[str], *, now: bool) -> None:
    """Write the unit files and print the steps that start them. With `now`, run the steps too."""
    if sys.platform != "linux" and directory == _UNITS:
        raise UsageError("this system has no systemd: run `ciphermq server` in a terminal instead")
    for file, text in files.items():
        _write(directory / file, text)
    paths = " and ".join(str(directory / file) for file in files)
    print(f"Wrote {paths}. {'Starting' if now else 'Start'} it:\n")
    for step in steps:
        print(f"  {step}", flush=True)
        if now:
            _run(step)


def _check_reachable(unit: units.Unit, opened: Sequence[Path], *, installs: bool) -> None:
    """Raise `UsageError` if the unit's user can't reach the unit's files.

    If the unit is only printed or is written elsewhere, just warn: it may be for another machine.
    """
    if (reason := units.unreachable(unit.user, unit.needed, opened=opened)) is None:
        return
    if installs and sys.platform == "linux":
        raise UsageError(reason)
    print(f"warning: {reason}", file=sys.stderr)


def _run(step: str) -> None:
    try:
        subprocess.run(shlex.split(step), check=True)  # noqa: S603  (one of our own steps)
    except (OSError, subprocess.CalledProcessError) as error:
        raise Unfinished(f"`{step}` has failed ({error}): correct that, and repeat") from error


def _check_name(name: str, option: str) -> None:
    """Refuse a name that systemd or useradd wouldn't accept, or that could inject a setting."""
    plain = name.replace("-", "").replace("_", "")
    if not (plain.isascii() and plain.isalnum() and not name.startswith("-") and len(name) <= 32):
        raise UsageError(f"{option} {name!r}: use up to 32 letters, digits, - and _")


def _broker_config(config: Path | None, home: Path | None) -> Path:
    from ciphermq.deployment import Deployment

    if config is None:
        example = Deployment(home_directory(home or Path("/etc/ciphermq"))).config
        raise UsageError(f"name the broker's configuration: --config {shell_words(example)}")
    return config.absolute()


def _proxy_unit(config: Path | None, name: str, user: str) -> units.Unit:
    needed_by = "ciphermq service install proxy"
    make_text = SERVICE_UNITS.get("proxy", needed_by=needed_by, extension="proxy")
    text = make_text(name=name, user=user, config=config)
    return units.Unit(name, text, user, needed=[config.absolute()] if config else [])


def _broker_unit(config: Path, name: str, user: str) -> units.Unit:
    from ciphermq.server.settings import load_server_settings

    settings = load_server_settings(config, secrets=False)
    writable = [config.parent, settings.storage.directory]
    if settings.logging.directory is not None:
        writable.append(settings.logging.directory)
    words = [*units.executable("ciphermq", "ciphermq"), "server", "--config", str(config)]
    outermost = _outermost(writable)
    text = _BROKER.format(
        user=user,
        command=units.command_line(words),
        protection=units.hardening([Path(words[0]), *writable]),
        writable=" ".join(units.quoted(str(path)) for path in outermost),
    )
    # The unit's user becomes the owner of the broker's own directories, and of directories that
    # don't exist yet. An existing log directory keeps its owner, because it may be shared, as
    # /var/log is.
    broker = {config.parent, settings.storage.directory}
    places = [path for path in outermost if path in broker or not path.exists()]
    # A configuration can name shell commands that fetch secrets, and `ciphermq backup` and others
    # may run those commands as root. CipherMQ refuses to do that if the broker's user can change
    # the configuration file. So such a file must belong to root.
    guarded = config if settings.secret_commands else None
    return units.Unit(name, text, user, owned=places, needed=places or [config], guarded=guarded)


def _outermost(paths: Iterable[Path]) -> list[Path]:
    """Return `paths` without those that lie inside another of them."""
    every = set(paths)
    return sorted(path for path in every if every.isdisjoint(path.parents))


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text)
    except OSError as error:
        raise UsageError(
            f"{path} can't be written ({error.strerror}): run this as root, or see the unit with "
            "--print"
        ) from None


def _steps(made: Sequence[units.Unit], *, installs: bool) -> list[str]:
    """Return the shell commands that root runs after the units were written."""
    steps = []
    for unit in made:
        opened = _directories_to_make_passable(unit)
        _check_reachable(unit, opened, installs=installs)
        steps += _access_steps(unit, opened)
    return [*dict.fromkeys(steps), *_start([unit.name for unit in made])]


def _directories_to_make_passable(unit: units.Unit) -> list[Path]:
    """Return the deployment's directories that need `chmod a+rx`, for the unit's user to enter.

    `ciphermq init` makes these directories private. But when one machine runs the broker and the
    services, each unit's user must pass through them to reach its own files. If all entries of a
    directory are private, the wider permissions reveal only their names. A directory with a
    readable entry, such as a passphrase file, is left out.
    """
    from ciphermq.deployment import Deployment

    found = set()
    for path in unit.owned:
        for deployment in map(Deployment, path.parents[:2]):
            if os.path.isdir(deployment.ca):  # noqa: PTH112 - `Path.is_dir` can raise
                found |= {deployment.home, deployment.identities}.intersection(path.parents)
    closed = [directory for directory in found if not units.may_enter(unit.user, directory)]
    return list(filter(_has_only_private_entries, sorted(closed)))


def _has_only_private_entries(directory: Path) -> bool:
    """Return whether every entry of `directory` is private to its owner, and warn if one is not."""
    for entry in directory.iterdir():
        if entry.name == "identities":
            # Skip this directory, because installing another unit may have opened it on purpose.
            continue
        if entry.lstat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            print(
                f"warning: {directory} stays closed to the unit's user, since other users could "
                f"then read {entry}: move that away, or make it private with `chmod go=`",
                file=sys.stderr,
            )
            return False
    return True


def _access_steps(unit: units.Unit, opened: Sequence[Path]) -> list[str]:
    """Return the commands that create the unit's user, and give that user the unit's files."""
    import pwd

    steps, user = [], unit.user
    try:
        pwd.getpwnam(user)
    except KeyError:
        steps.append(f"useradd --system --shell /usr/sbin/nologin {user}")
    if opened:
        steps.append(f"chmod a+rx {shell_words(*opened)}")
    if new := [str(path) for path in unit.owned if not path.exists()]:
        # systemd doesn't create these directories.
        steps.append(f"install -d -m 700 -o {user} {shell_words(*new)}")
    if old := [str(path) for path in unit.owned if path.exists()]:
        steps.append(f"chown -R {user}: {shell_words(*old)}")
    if unit.guarded is not None:
        guarded = shell_words(unit.guarded)
        steps += [f"chown root {guarded}", f"chmod 640 {guarded}"]
    return steps


def _start(names: Sequence[str]) -> list[str]:
    return ["systemctl daemon-reload", f"systemctl enable --now {' '.join(names)}"]
