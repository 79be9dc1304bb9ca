"""Entry points of ``ciphermq-proxy``, and of ``amqpprox``, which imitates that older program.

Both run the same proxy. The exit status is 0 when the proxy was stopped, and 1 when it could not
start or continue, with a one-line reason on standard error. ``amqpprox`` has the older program's
flags, output and exit statuses: 1 for ``--help`` and unknown flags, 2 and 3 for invalid values.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from ciphermq._common.installed import missing_extension, needing
from ciphermq._common.quantities import parse_duration
from ciphermq._common.terminal import discard_unwritable_log, has_terminal
from ciphermq.crypto import fips
from ciphermq.errors import CipherMQError, ConfigError, NotInstalled, UsageError
from ciphermq.proxy import compiled, limits
from ciphermq.version import __version__

if TYPE_CHECKING:
    from ciphermq.proxy.changes import Change
    from ciphermq.proxy.model import Destination, Listener

DESCRIPTION = """An AMQP 0.9.1 proxy: routes each virtual host to its broker or farm.

It is configured by a file (--config), while it runs by ciphermq-proxy-ctl (begin with HELP), or,
with --listen-port, --destination-dns and --destination-port, to send every virtual host to one
place. `ciphermq-proxy demo` shows how two proxies encrypt what a Celery application sends.
SIGTERM stops it gracefully, SIGHUP reloads the file, SIGUSR2 replaces it by a new process
without an interruption."""

_AMQPPROX_CONTROL = Path("/tmp") / "amqpprox"  # noqa: S108  (its scripts look for it there)
_BUILDS_ON: Final = ("amqp", "tables")


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point of ``ciphermq-proxy``."""
    words = sys.argv[1:] if arguments is None else list(arguments)
    if words[:1] == ["demo"]:
        # The demo also needs the extension `kombu`: Celery loads it through its entry point, and
        # fails without it.
        _require("ciphermq-proxy demo", *_BUILDS_ON, "kombu")
        # The demo imports much more of CipherMQ than the proxy needs. So run it as a separate
        # program, instead of importing it here.
        command = [sys.executable, "-m", "ciphermq.proxy.sealing.demo", *words[1:]]
        os.execv(sys.executable, command)  # noqa: S606 - our own command
    _require("ciphermq-proxy", *_BUILDS_ON)
    flags = parser()
    _run(flags, flags.parse_args(arguments), default_control())


def amqpprox(arguments: Sequence[str] | None = None) -> None:
    """Run the proxy as ``amqpprox``.

    It has that program's flags and exit statuses, and prints the same lines at start and stop.
    """
    _require("amqpprox", *_BUILDS_ON)
    flags = _Amqpprox("amqpprox", description=DESCRIPTION, add_help=False)
    _add_flags(flags, log_directory=Path("logs"))
    flags.add_argument("--help", action="store_true", help="this help")
    options = flags.parse_args(arguments)
    if options.help:
        flags.print_help()
        sys.exit(1)
    control = options.control or _AMQPPROX_CONTROL
    place = f"logging to: '{options.log_directory}' control using: '{control}'"
    _check_simple(flags, options)
    print(f"Starting amqpprox, {place}", flush=True)
    _run(flags, options, _AMQPPROX_CONTROL, as_amqpprox=True)
    print(f"Stopping amqpprox, instance: '{control}'", flush=True)


def _require(program: str, *extensions: str) -> None:
    """Exit with a one-line message if one of these extensions is not installed.

    This module imports code that needs an extension only after this check.
    """
    for extension in extensions:
        if find_spec(f"ciphermq.{extension}") is None:
            sys.exit(str(missing_extension(program, extension)))


class _Amqpprox(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        print(f"{message}\n")
        self.print_help()
        sys.exit(1)


def default_control() -> Path:
    """Return the default path of the control socket, which is different for each user."""
    for name in ("RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"):
        directory = os.environ.get(name, "").partition(":")[0]
        if directory:
            return Path(directory) / "ciphermq-proxy"
    return Path(tempfile.gettempdir()) / f"ciphermq-proxy-{os.geteuid()}"


def default_audit() -> Path | None:
    """Return the default directory of the audit trail under systemd, or None elsewhere."""
    directory = os.environ.get("STATE_DIRECTORY", "").partition(":")[0]
    return Path(directory) / "audit" if directory else None


PROXY_WORKERS_DEFAULT: Final = 4
"""The most workers that start if ``--workers`` is not given. The limit leaves cores for any brokers
on the same machine.
"""


def default_workers() -> int:
    """Return one worker for each core that this process may use, but at most four."""
    return min(len(os.sched_getaffinity(0)), PROXY_WORKERS_DEFAULT)


def parser() -> argparse.ArgumentParser:
    """Return the argument parser of ``ciphermq-proxy``."""
    made = argparse.ArgumentParser(
        "ciphermq-proxy",
        description=DESCRIPTION,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_flags(made, log_directory=None)
    made.add_argument(
        "--version",
        action="version",
        version=f"ciphermq-proxy {__version__} ({compiled.LANGUAGE})",
        help="show the version",
    )
    return made


PROXY_WORKERS: Final = 64
"""Maximum value of ``--workers``. The default is one worker for each core, up to four."""


def _add_flags(parser: argparse.ArgumentParser, log_directory: Path | None) -> None:
    """Add all flags. Flags that come from amqpprox also accept that program's spelling."""
    add = parser.add_argument
    add(
        "--config",
        type=Path,
        metavar="FILE",
        help="configuration, in TOML; CONFIG SAVE writes it [default: the control socket's path "
        "with .toml]",
    )
    add(
        "--control",
        "--controlSocket",
        type=Path,
        metavar="PATH",
        help="control socket [default: ciphermq-proxy in the user's runtime directory]",
    )
    add(
        "--workers",
        type=_count,
        default=default_workers(),
        metavar="N",
        help=f"worker processes, 1 to {PROXY_WORKERS} [default: one per core, at most "
        f"{PROXY_WORKERS_DEFAULT}]",
    )
    add(
        "--metrics",
        type=_destination,
        metavar="[HOST:]PORT",
        help="serve a page for operators, /metrics and /health; on loopback unless HOST is given",
    )
    add(
        "--log-directory",
        "--logDirectory",
        type=Path,
        default=log_directory,
        metavar="DIR",
        help="write log files there",
    )
    add(
        "--audit-directory",
        type=Path,
        default=default_audit(),
        metavar="DIR",
        help="record sessions and commands in an audit trail there [default: audit in the state "
        "directory that systemd gives; otherwise there is none]",
    )
    add("--log-json", action="store_true", help="write log files as JSON, one object per line")
    add(
        "--verbosity",
        "-v",
        "--consoleVerbosity",
        type=int,
        default=0 if log_directory is not None else 2,
        metavar="0..5",
        help="what is logged on standard error: fatal, error, warn, info, debug, trace "
        "[default: %(default)s]",
    )
    add(
        "--file-verbosity",
        type=int,
        default=3,
        metavar="0..5",
        help="what is logged to files [default: %(default)s]",
    )
    add(
        "--take-over",
        action="store_true",
        help="replace the proxy that runs with this control socket: this one gets its sockets and "
        "its configuration, and its sessions may finish",
    )
    add(
        "--handover-drain",
        type=_drain_time,
        default=limits.PROXY_HANDOVER_DRAIN,
        metavar="DURATION",
        help="how long sessions may continue after this proxy is replaced [default: %(default)g]",
    )
    add(
        "--cleanup-interval",
        "--cleanupIntervalMs",
        type=_milliseconds,
        default=round(limits.PROXY_STATISTICS_PERIOD * 1000),
        metavar="MS",
        help="the interval between statistics, in milliseconds [default: %(default)s]",
    )
    simple = "in simple mode (give all three options): "
    add(
        "--listen-port",
        "--listenPort",
        type=int,
        default=0,
        metavar="P",
        help=f"{simple}listen on every address at this port",
    )
    add(
        "--destination-dns",
        "--destinationDNS",
        default="",
        metavar="HOST",
        help=f"{simple}the broker of every virtual host, looked up at each use",
    )
    add(
        "--destination-port",
        "--destinationPort",
        type=int,
        default=0,
        metavar="P",
        help=f"{simple}that host's port",
    )


def _count(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) <= PROXY_WORKERS):
        raise argparse.ArgumentTypeError(f"1 to {PROXY_WORKERS}, not {text!r}")
    return int(text)


def _drain_time(text: str) -> float:
    return _duration(text, "s", forever=True)


def _milliseconds(text: str) -> int:
    return round(_duration(text, "ms"))


def _duration(text: str, unit: str, *, forever: bool = False) -> float:
    if text.startswith("-") and text[1:].replace(".", "", 1).isdecimal():
        # Accept a negative value here, so that `_check_simple` can refuse it later with the same
        # exit status as the program amqpprox.
        return float(text)
    try:
        return parse_duration(text, unit, forever=forever)
    except UsageError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _destination(text: str) -> Destination:
    # Import only now, after `_require` has checked that the extensions are installed.
    from ciphermq.proxy.model import Destination

    host, colon, port = text.rpartition(":")
    if not (port.isdecimal() and int(port) <= 0xFFFF):
        raise argparse.ArgumentTypeError(f"HOST:PORT or PORT, not {text!r}")
    return Destination(host.strip("[]") if colon else "127.0.0.1", int(port))


def _check_simple(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    simple = [options.listen_port, options.destination_port, options.destination_dns]
    old = isinstance(parser, _Amqpprox)
    if any(simple) and not all(simple):
        _refuse(
            "If configuring in simple mode, the --listenPort, --destinationPort and "
            "--destinationDNS must all be set"
            if old
            else "--listen-port, --destination-port and --destination-dns go together"
        )
    if not (0 <= options.verbosity <= 5 and 0 <= options.file_verbosity <= 5):
        _refuse("Console log verbosity must be between 0 and 5", code=3)
    if options.cleanup_interval <= 0 or options.handover_drain < 0:
        _refuse("A period or drain time must not be negative")


def _refuse(sentence: str, code: int = 2) -> NoReturn:
    print(sentence)
    sys.exit(code)


def _changes(options: argparse.Namespace) -> tuple[Change, ...]:
    from ciphermq.proxy.changes import AddBackend, AddFarm, SetDefault, SetMetrics, StartListening
    from ciphermq.proxy.model import Backend, Farm, Listener, Target  # needs the extensions

    changes: list[Change] = []
    if options.metrics is not None:
        changes.append(SetMetrics(options.metrics))
    if options.listen_port:
        backend = Backend(
            name="default-backend",
            datacenter="none",
            host=options.destination_dns,
            port=options.destination_port,
            dns=True,
        )
        changes += [
            AddBackend(backend),
            AddFarm(Farm(name="default", backends=(backend.name,))),
            SetDefault(Target("farm", "default")),
            StartListening(Listener(port=options.listen_port)),
        ]
    return tuple(changes)


def _run(
    parser: argparse.ArgumentParser,
    namespace: argparse.Namespace,
    control: Path,
    *,
    as_amqpprox: bool = False,
) -> None:
    _check_simple(parser, namespace)
    # Until the supervisor installs its handlers, these signals would kill the process. So ignore
    # them while the modules are imported.
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    try:
        # These modules are imported only now, because --help doesn't need them.
        with needing("the proxy"):
            import uvloop

            from ciphermq.proxy.supervisor.logs import OFF, LogWriter
            from ciphermq.proxy.supervisor.supervisor import ProxyOptions, Supervisor
        fips.check()
    except (NotInstalled, ConfigError) as error:
        _refuse(str(error))

    control_path = namespace.control or control
    options = ProxyOptions(
        control=control_path,
        config_file=namespace.config or control_path.with_name(f"{control_path.name}.toml"),
        workers=namespace.workers,
        changes=_changes(namespace),
        take_over=namespace.take_over,
        audit_directory=namespace.audit_directory,
        console_level=namespace.verbosity,
        file_level=namespace.file_verbosity if namespace.log_directory is not None else OFF,
        log_as_json=namespace.log_json,
        period=namespace.cleanup_interval / 1000,
        handover_drain=namespace.handover_drain,
        graceful_reply=200 if as_amqpprox else 320,
        # Under nohup, which ignores SIGHUP, the proxy must outlive its terminal.
        attended=before is not signal.SIG_IGN and has_terminal(),
    )

    def ready(listeners: Sequence[Listener]) -> None:
        if not as_amqpprox:
            # Print the line with one write, so that other output can't split it.
            places = ", ".join(map(_spell, listeners)) or "no port yet"
            sys.stdout.write(f"ciphermq-proxy ready on {places}; control {options.control}\n")
            sys.stdout.flush()

    async def serve() -> None:
        await Supervisor(options, writer).run(ready)

    try:
        writer = LogWriter(namespace.log_directory, parser.prog)
        try:
            uvloop.run(serve())
        finally:
            writer.stop()
            discard_unwritable_log()
    except CipherMQError as error:
        sys.stderr.write(f"{parser.prog}: {error}\n")
        sys.exit(1)


def _spell(listener: Listener) -> str:
    host = f"[{listener.address}]" if ":" in listener.address else listener.address or "*"
    return f"{host}:{listener.port}"


if __name__ == "__main__":
    main()
