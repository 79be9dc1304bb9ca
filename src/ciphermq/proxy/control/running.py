"""The control commands that watch and operate a running proxy, such as VHOST, STAT and CONFIG."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import to_builtins

from ciphermq._common import clock
from ciphermq.audit import heads
from ciphermq.audit.trail import NoTrail
from ciphermq.errors import ConfigError, ProxyError
from ciphermq.proxy import changes, config
from ciphermq.proxy.control import loading
from ciphermq.proxy.control.parser import ParsedCommand
from ciphermq.proxy.control.rules import (
    CommandReply,
    ControlledProxy,
    address_of,
    rule,
    stream,
)
from ciphermq.proxy.model import Configuration, Destination, SessionAct, VhostAct
from ciphermq.proxy.stats.formats import show

# --- vhosts and sessions ---------------------------------------------------------------------


@rule("VHOST PAUSE vhost")
async def pause_vhost(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Pause a vhost: hold new clients in their handshake, and stop reading from connected ones.

    Data from connected clients is no longer forwarded. Data from brokers still is, and heartbeats
    continue. A new client that has waited for `paused_hold` seconds is refused with reply code 320.
    TIMEOUT PRINT shows that time.
    """
    await proxy.change(changes.SetPaused(call["vhost"], True))


@rule("VHOST UNPAUSE vhost")
async def unpause_vhost(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Resume a vhost: connect its waiting clients, and close its older sessions.

    Sessions from before the pause are closed with reply code 320, so that their clients reconnect
    to the vhost's current target. Data that such a client sent during the pause is forwarded to its
    broker if the vhost is still mapped to that broker, and is dropped otherwise.
    """
    await proxy.change(changes.SetPaused(call["vhost"], False))


@rule("VHOST FORCE_DISCONNECT vhost", "Cut a vhost's sessions at both ends")
@rule("VHOST BACKEND_DISCONNECT vhost", "Cut a vhost's sessions from their brokers")
async def disconnect_vhost(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """BACKEND_DISCONNECT also sends each client a Close, which FORCE_DISCONNECT doesn't."""
    acts: dict[str, VhostAct] = {
        "BACKEND_DISCONNECT": "backend_disconnect",
        "FORCE_DISCONNECT": "force_disconnect",
    }
    await proxy.vhost(call["vhost"], acts[call.keywords[1]])


@rule("VHOST MOVING vhost progress")
async def report_move(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Report the progress of a vhost's move for the proxy's page; `vhost move` sends this."""
    proxy.moves.add(call["vhost"], call["progress"])


@rule("VHOST PRINT")
async def print_vhosts(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show which vhosts are paused."""
    vhosts = dict(sorted(proxy.configuration.vhosts.items()))
    lines = [
        f"{vhost} = {'PAUSED' if paused else 'UNPAUSED'}\n" for vhost, paused in vhosts.items()
    ]
    return CommandReply(
        "".join(lines), {vhost: {"paused": paused} for vhost, paused in vhosts.items()}
    )


_SESSION_ACTS: Final[dict[str, SessionAct]] = {
    "PAUSE": "pause",
    "UNPAUSE": "unpause",
    "DISCONNECT_GRACEFUL": "disconnect_graceful",
    "FORCE_DISCONNECT": "force_disconnect",
}


@rule("SESSION id FORCE_DISCONNECT", "Cut a session at both ends")
@rule(
    "SESSION id DISCONNECT_GRACEFUL [CODE reply]",
    "Send a session's client a Close, and end when it answers",
)
@rule("SESSION id PAUSE|UNPAUSE", "Pause a session's traffic, or resume it")
async def act_on_session(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """CONN shows the session's id.

    A graceful disconnect sends Close with code 320, after which clients reconnect. A proxy that was
    started as `amqpprox` sends code 200, as amqpprox does, but Celery doesn't reconnect after that
    code. CODE chooses 200 or 320 explicitly.
    """
    if not await proxy.session(call["id"], _SESSION_ACTS[call.keywords[1]], call.get("reply")):
        raise ProxyError(f"Session {call['id']} not found")


@rule("CONN")
async def print_sessions(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show all sessions.

    Each session is a line of `name=value` fields; spaces and control characters in values are
    escaped.
    """
    sessions = await proxy.sessions()
    return CommandReply("".join(map(_session_line, sessions)), [dict(one) for one in sessions])


def _session_line(session: Mapping[str, object]) -> str:
    return " ".join(f"{name}={_field(value)}" for name, value in session.items()) + "\n"


def _field(value: object) -> str:
    if isinstance(value, bool):
        return "Y" if value else "N"
    # Clients choose the names of vhosts and connections. Escape them, so that a name can't pose as
    # another field or line, or send control characters to a terminal.
    return "".join(
        character if character.isprintable() and character != " " else f"\\x{ord(character):02x}"
        for character in str(value)
    )


# --- statistics ------------------------------------------------------------------------------


@stream("STAT LISTEN JSON|HUMAN [filter]")
async def listen(proxy: ControlledProxy, call: ParsedCommand, as_json: bool) -> AsyncGenerator[str]:
    """Show statistics once a second until the client disconnects, optionally filtered.

    JSON prints one object on each line. A filter that names an unknown vhost, backend or source
    shows only zeros. Name a backend as in BACKEND ADD, or as ADDRESS_PORT.
    """
    shown = show("json" if as_json else call.keywords[2], call.get("filter") or "all")
    if shown is None:
        raise ProxyError(
            f"No filter '{call.get('filter')}'; there are overall, all, all-except-per-source, "
            "process, bufferpool, vhost=V, backend=B and source=S."
        )
    async with contextlib.aclosing(proxy.statistics()) as snapshots:
        async for snapshot in snapshots:
            yield shown(snapshot)


@rule("STAT SEND host port")
async def send_statistics(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Send statistics to one more statsd, over UDP, once a second."""
    await address_of(call["host"])
    await proxy.change(changes.SetStatsd(Destination(call["host"], call["port"])))


@rule("STAT STOP SEND")
async def stop_statistics(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Stop sending statistics to all statsd servers."""
    await proxy.change(changes.SetStatsd(None))


@rule("STAT ENABLE|DISABLE PER-SOURCE")
async def per_source(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Enable or disable statistics for each client machine."""
    await proxy.change(changes.SetPerSource(call.keywords[1] == "ENABLE"))


@rule("STAT PRINT")
async def print_statistics(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show where statistics are sent."""
    now = proxy.configuration
    places = [f"SEND {one.host} {one.port}\n" for one in now.statsd_places] or ["STOP SEND\n"]
    enabled = "ENABLE" if now.per_source else "DISABLE"
    value = {
        "host": now.statsd_places[0].host if now.statsd else None,
        "port": now.statsd_places[0].port if now.statsd else None,
        "places": to_builtins(now.statsd_places),
        "per-source": now.per_source,
    }
    return CommandReply(f"{''.join(places)}{enabled} PER-SOURCE\n", value)


@rule("METRICS START port [ADDRESS address]")
async def start_metrics(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Serve metrics for Prometheus, by default on 127.0.0.1."""
    await proxy.change(
        changes.SetMetrics(Destination(call.get("address") or "127.0.0.1", call["port"]))
    )


@rule("METRICS STOP")
async def stop_metrics(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Stop serving metrics."""
    await proxy.change(changes.SetMetrics(None))


@rule("METRICS PRINT")
async def print_metrics(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show where metrics are served."""
    place = proxy.configuration.metrics
    if place is None:
        return CommandReply("STOP\n", None)
    plain = f"START {place.port} ADDRESS {place.host}\n"
    return CommandReply(plain, {"address": place.host, "port": place.port})


# --- the proxy itself ------------------------------------------------------------------------


@rule("LOG CONSOLE|FILE verbosity")
async def set_log(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Set the verbosity of the console or of the log files."""
    sink = call.keywords[1]
    await proxy.change(
        changes.SetLog("console" if sink == "CONSOLE" else "file", call["verbosity"])
    )


@rule("MAPHOSTNAME DNS")
async def name_by_dns(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Name clients by reverse DNS from now on."""
    await proxy.change(changes.SetHostnames(True))


@rule("MAPHOSTNAME NONE")
async def name_by_address(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Name clients by their addresses."""
    await proxy.change(changes.SetHostnames(False))


def _file(proxy: ControlledProxy) -> Path:
    if proxy.config_file is None:
        raise ProxyError("This proxy was started without a configuration file.")
    return proxy.config_file


@rule("CONFIG PRINT")
async def print_config(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the configuration, as CONFIG SAVE would write it."""
    now = proxy.configuration
    return CommandReply(config.dumps(now), config.as_tables(now))


@rule("CONFIG SAVE")
async def save_config(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Write the configuration to the file that the proxy starts with.

    The file is replaced whole, and only its owner may read it.
    """
    running, saved = await asyncio.to_thread(_save, proxy)
    for name, backend in saved.backends.items():
        if backend != running.backends[name]:
            await proxy.change(changes.UpdateBackend(running.backends[name], backend))


_SAVING: Final = threading.Lock()


def _save(proxy: ControlledProxy) -> tuple[Configuration, Configuration]:
    """Save the configuration under a lock, so that an earlier CONFIG SAVE can't overwrite the
    result of a later one. Return the configuration as it was running, and as it is saved.
    """
    with _SAVING:
        path, running = _file(proxy), proxy.configuration
        try:
            file = config.load(path)
        except ConfigError:
            file = Configuration()  # a missing or damaged file is replaced
        saved = config.as_saved(running, file)
        config.save(path, saved)
        return running, saved


def _differences(proxy: ControlledProxy) -> list[config.SettingDifference]:
    return config.diff(config.load(_file(proxy), missing_ok=True), proxy.configuration)


@rule("CONFIG DIFF")
async def diff_config(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show what CONFIG SAVE would change in the file.

    The file's values are marked with `-`, and the running proxy's values with `+`.
    """
    differences = await asyncio.to_thread(_differences, proxy)
    return CommandReply(
        "".join(map(str, differences)), [difference._asdict() for difference in differences]
    )


@rule("CONFIG RELOAD")
async def reload_config(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Reload the configuration from the file; sessions continue.

    As at the start, flags such as `--metrics` apply too, and other settings that the file lacks get
    their defaults. If the file has an error, nothing changes. Certificate files are reloaded too.
    """
    await loading.reload(proxy, _file(proxy))


@rule("AUDIT HEAD")
async def show_audit_head(proxy: ControlledProxy, call: ParsedCommand) -> CommandReply:
    """Show the newest entry of the audit trail that is on the disk.

    Save the answer in a file on another machine. `ciphermq audit verify --heads FILE` can then
    check that the trail still has that entry.
    """
    if isinstance(proxy.audit, NoTrail):
        raise ProxyError("There is no audit trail: start the proxy with --audit-directory.")
    head = proxy.audit.head
    if head is None:
        raise ProxyError("Nothing of the audit trail is on the disk yet.")
    place = f"the proxy on {socket.gethostname()}"
    text = heads.dump([heads.KeptHead(head.trail, head.number, head.hash, place, clock.now_ms())])
    return CommandReply(text.decode(), msgspec.json.decode(text))


@rule("RESTART")
async def restart(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Hand over to a new process of the installed program, without downtime.

    The new process gets the listening sockets and the current configuration, saved or not. Existing
    sessions may finish in the old process, and commands still reach them. If the new process can't
    start, this one continues. SIGUSR2 does the same.
    """
    await proxy.restart()


@rule("EXIT [WITHIN seconds]")
async def leave(proxy: ControlledProxy, call: ParsedCommand) -> None:
    """Stop: accept no more clients, send each a Close, and wait up to the drain time for them.

    The drain time is the WITHIN value, or else the value of TIMEOUT SET drain. SIGTERM stops the
    proxy in the same way.
    """
    if call.get("seconds") is not None:
        await proxy.change(changes.SetTimeout("drain", call["seconds"]))
    proxy.exit()
