"""``ciphermq service``: systemd units for a broker, the AMQP proxy and the CA's timer."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Iterable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final, Protocol

import typer

from ciphermq._common.extensions import Seam
from ciphermq.cli.broker import renewal_timer, systemd
from ciphermq.cli.common.identities import BrokerUrlOption, MountsOption
from ciphermq.cli.common.options import HomeOption, home_directory
from ciphermq.errors import Unfinished, UsageError

_UNITS: Final = Path("/etc/systemd/system")


class Program(StrEnum):
    """What the service runs."""

    BROKER = "broker"
    PROXY = "proxy"
    RENEWAL = "renewal"


class UnitMaker(Protocol):
    """Makes the unit of an extension's program."""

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
    name="service", no_args_is_help=True, help="Run a broker, a proxy or renewals with systemd."
)


@service.command()
def install(
    program: Annotated[Program, typer.Argument(help="What to run.")] = Program.BROKER,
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
            help="The system user that runs it.  [default: ciphermq; for renewal, the CA's owner]",
            metavar="NAME",
            show_default=False,
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name",
            help="The unit's name.  [default: ciphermq, ciphermq-proxy or ciphermq-renewal]",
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
            help="For renewal: the file with the CA's passphrase. Otherwise the unit gets "
            "CIPHERMQ_PASSPHRASE_COMMAND.",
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

    Without `--now` it starts nothing, makes no user and changes no owner.
    """
    name = name or ("ciphermq" if program is Program.BROKER else f"ciphermq-{program}")
    _check_name(name, "--name")
    if user is not None:
        _check_name(user, "--user")
    if program is Program.RENEWAL:
        text = renewal_timer.service_unit(
            home_directory(home),
            user=user,
            url=url,
            server_name=server_name,
            passphrase_file=passphrase_file,
            mounts=mounts,
            installs=not show,
        )
        units = {f"{name}.service": text, f"{name}.timer": renewal_timer.TIMER}
        steps = _start(f"{name}.timer")
    else:
        if {url, server_name, passphrase_file, mounts} != {None}:
            raise UsageError(
                "--url, --server-name, --passphrase-file and --mounts are only for `renewal`"
            )
        user = user or "ciphermq"
        if program is Program.BROKER:
            text, places, guarded = _broker_unit(_broker_config(config), user)
        else:
            needed_by = f"ciphermq service install {program}"
            make_unit = SERVICE_UNITS.get(program, needed_by=needed_by, extension=program)
            text, places, guarded = make_unit(name=name, user=user, config=config), [], None
        needed = places or ([config.absolute()] if config else [])
        _check_reach(user, needed, installs=not show and (now or directory == _UNITS))
        units, steps = {f"{name}.service": text}, _steps(user, places, guarded, name)
    if show:
        print("\n".join(units.values()), end="")
        return
    if sys.platform != "linux" and directory == _UNITS:
        raise UsageError("this system has no systemd: run `ciphermq server` in a terminal instead")
    for file, text in units.items():
        _write(directory / file, text)
    paths = " and ".join(str(directory / file) for file in units)
    print(f"Wrote {paths}. {'Starting' if now else 'Start'} it:\n")
    for step in steps:
        print(f"  {step}", flush=True)
        if now:
            _run(step)


def _check_reach(user: str, paths: Iterable[Path], *, installs: bool) -> None:
    """A unit that is only printed, or written elsewhere, may be meant for another machine."""
    if (reason := systemd.unreachable(user, paths)) is None:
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
    """Accept only names that systemd and useradd accept, so that no text becomes a setting."""
    plain = name.replace("-", "").replace("_", "")
    if not (plain.isascii() and plain.isalnum() and not name.startswith("-") and len(name) <= 32):
        raise UsageError(f"{option} {name!r}: use up to 32 letters, digits, - and _")


def _broker_config(config: Path | None) -> Path:
    if config is None:
        raise UsageError(
            "name the broker's configuration: --config /etc/ciphermq/server/config.toml"
        )
    return config.absolute()


def _broker_unit(config: Path, user: str) -> tuple[str, list[Path], Path | None]:
    """Return the unit, the directories that must belong to its user, and a file that must not."""
    from ciphermq.server.settings import load_server_settings

    settings = load_server_settings(config, secrets=False)
    writable = [config.parent, settings.storage.directory]
    if settings.logging.directory is not None:
        writable.append(settings.logging.directory)
    words = [*systemd.executable("ciphermq", "ciphermq"), "server", "--config", str(config)]
    outermost = _outermost(writable)
    unit = _BROKER.format(
        user=user,
        command=systemd.command_line(words),
        protection=systemd.hardening([Path(words[0]), *writable]),
        writable=" ".join(systemd.quoted(str(path)) for path in outermost),
    )
    # A directory for logs that exists may be everybody's, such as /var/log.
    broker = {config.parent, settings.storage.directory}
    places = [path for path in outermost if path in broker or not path.exists()]
    # Root's `backup` and `health` run no command from a file that the broker's user can change.
    return unit, places, config if settings.secret_commands else None


def _outermost(paths: Iterable[Path]) -> list[Path]:
    """`paths` without those that are inside another one."""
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


def _steps(user: str, places: Sequence[Path], guarded: Path | None, name: str) -> list[str]:
    """Commands for a shell, which root runs after the unit was written. `places` are to belong to
    `user`, who may only read `guarded`."""
    import pwd

    steps = []
    try:
        pwd.getpwnam(user)
    except KeyError:
        steps.append(f"useradd --system --shell /usr/sbin/nologin {user}")
    if new := [shlex.quote(str(path)) for path in places if not path.exists()]:
        steps.append(f"install -d -m 700 -o {user} {' '.join(new)}")  # systemd makes none of them
    if old := [shlex.quote(str(path)) for path in places if path.exists()]:
        steps.append(f"chown -R {user}: {' '.join(old)}")
    if guarded is not None:
        steps += [
            f"{command} {shlex.quote(str(guarded))}" for command in ("chown root", "chmod 640")
        ]
    return [*steps, *_start(name)]


def _start(unit: str) -> list[str]:
    return ["systemctl daemon-reload", f"systemctl enable --now {unit}"]
