"""Runs the broker for ``ciphermq server``: puts its parts together and handles signals."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq._common.terminal import has_terminal
from ciphermq.cli.common.options import run
from ciphermq.cli.common.output import print_json
from ciphermq.cluster.move.contents import count_messages, is_empty
from ciphermq.errors import CipherMQError, ConfigError, JournalError
from ciphermq.server.assembly import assemble, cluster_options
from ciphermq.server.journal import OsFiles
from ciphermq.server.journal.reserve import room_for_a_start
from ciphermq.server.logs import Logging
from ciphermq.server.server import EngineMove
from ciphermq.server.settings import (
    ServerSettings,
    check_files,
    load_server_settings,
)
from ciphermq.server.storage import marker
from ciphermq.server.storage.inspection import check_before_start
from ciphermq.server.storage.move_note import MoveFile, MoveStep
from ciphermq.server.storage.presence import server_present
from ciphermq.transport.address import ZMQ_SCHEME, HostPort, format_address

_ONE_WISH: Final = 0.1
"""Signals within this many seconds count as one request: ``timeout`` sends the process two of
them."""
_LOOK: Final = 0.5
"""Seconds between two looks whether the queues are to move."""
_AT_ONCE: Final = 0.05
"""What takes fewer seconds than this is not worth a word."""
_COLLECT_AFTER: Final = 10_000
"""How many objects more than before make the garbage collector look at the newest."""

_log = get_logger("server")


def serve(
    settings: ServerSettings, logs: Logging, config: Path, *, as_json: bool, attended: bool
) -> None:
    """Run a broker until it is stopped; `settings` are those of the file `config`.

    When its queues are to move to another engine, it starts again with what the file says then. If
    that fails, it goes on as before.

    An `attended` broker stops when its terminal is closed. Raises the error that keeps the broker
    from starting or going on.
    """
    former: list[ServerSettings] = []  # those to go back to, until a server is ready
    with server_present(settings.storage.directory):
        while True:
            try:
                serving = _serve(
                    settings, logs, config, as_json=as_json, attended=attended, ready=former.clear
                )
                with room_for_a_start(OsFiles(), settings.storage.journal_directory):
                    if not run(serving):
                        return
                former.append(settings)
                settings = load_server_settings(config)
                check_files(settings, config)
            except Exception as error:
                if not former or not _give_up_move(MoveFile(former[0].storage.move_path), error):
                    raise
                settings = former.pop()


def _give_up_move(file: MoveFile, error: Exception) -> bool:
    """Say why the start with the new engine has failed; return whether the former can go on."""
    expected = isinstance(error, CipherMQError)
    reason = str(error) if expected else f"{type(error).__name__}: {error}"
    try:
        if (note := file.read()) is not None and note.step is MoveStep.DONE:
            return False  # the former engine has no queues any more
        file.give_up(reason)
    except (CipherMQError, OSError) as problem:
        # A full disk may be the cause of both, and clients must still be able to receive.
        _log.error("the note of the move can't be changed", reason=str(problem))
    _log.error(
        "the queues can't move; the server goes on as before", reason=reason, exc_info=not expected
    )
    return True


async def _serve(
    settings: ServerSettings,
    logs: Logging,
    config: Path,
    *,
    as_json: bool,
    attended: bool,
    ready: Callable[[], None],
) -> bool:
    """Run a broker; return whether it ended only because its queues are to move.

    `ready` is called when clients can connect.
    """
    stop = asyncio.Event()
    asked: list[float] = []
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _asked_to_stop, stop, asked)

    def hung_up() -> None:
        if attended and not has_terminal():
            stop.set()
        else:
            broker.reread()

    await check_before_start(settings, config)
    # Set before the files are read, so that a SIGHUP during that time is not lost.
    loop.add_signal_handler(signal.SIGHUP, hung_up)
    broker = assemble(settings, logs, config)

    watching: list[asyncio.Task[None]] = []
    others: list[asyncio.Task[None]] = []

    def serves(where: HostPort) -> None:
        marker.record(settings, config, broker.context.catalog.identity)
        ready()
        _spare_collector()
        _say_ready(where, broker.zmq_where, broker.web.where, as_json=as_json)
        file = MoveFile(settings.storage.move_path)
        watching.append(loop.create_task(_watch_for_move(file, config, broker.move, stop)))
        others.append(loop.create_task(_warn_of_the_other_engine(settings)))

    try:
        await broker.run(ready=serves, stop=stop)
        if broker.move is not None and settings.engine.kind == "rabbitmq":  # no journal is left
            marker.record(settings, config, broker.context.catalog.identity)
        return not asked and any(each.done() for each in watching)
    finally:
        for each in [*watching, *others]:
            each.cancel()
        # Closing the loop would restore the default action, and a SIGHUP would kill a process that
        # is already shutting down.
        loop.remove_signal_handler(signal.SIGHUP)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def _spare_collector() -> None:
    """Let the garbage collector skip what is there after the start, and look more rarely.

    Modules and queues stay as long as the process. Looking through them all takes 50 ms, in which
    nobody is served. A message makes many objects, but no cycles.
    """
    gc.unfreeze()  # what an earlier server of this process has left
    gc.collect()
    gc.freeze()
    gc.set_threshold(_COLLECT_AFTER)


async def _watch_for_move(
    file: MoveFile, config: Path, move: EngineMove | None, stop: asyncio.Event
) -> None:
    """Stop the broker when its queues are to move to another engine, and end.

    `move`: the one that is under way, which this one may turn round.
    """
    while True:
        await asyncio.sleep(_LOOK)
        try:
            if (note := file.asked()) is None:
                continue
            kind = load_server_settings(config).engine.kind
        except ConfigError as error:
            file.refuse(str(error))
            continue
        if kind != note.target:
            file.refuse(f'{config}, as the server reads it, says engine.kind = "{kind}"')
            continue
        file.noticed()
        if move is not None:
            await _finish_queues(file, move)
        _log.info("the queues are to move to another engine: the server starts again")
        stop.set()
        return


async def _finish_queues(file: MoveFile, move: EngineMove) -> None:
    """Complete the queues that are partly moved, and say so if there are any to wait for."""
    reason = "queues that are partly moved come first"
    saying = asyncio.get_running_loop().call_later(_AT_ONCE, file.noticed, reason)
    try:
        await move.finish_queues()
    finally:
        saying.cancel()


async def _warn_of_the_other_engine(settings: ServerSettings) -> None:
    """Log a warning if the engine that is not configured has messages, and none of them move."""
    note, kind = MoveFile(settings.storage.move_path).read(), settings.engine.kind
    if settings.database is None and note is not None and note.step is MoveStep.DONE:
        _log.warning(
            "the key records are in PostgreSQL since the queues moved there and back, and the "
            "configuration has no [database]: clients get records of before that. Write "
            f"[database] into it again, or delete {settings.storage.move_path} if that is right"
        )
    if note is not None and note.under_way:
        if note.target == kind:
            return
        if note.step is MoveStep.MOVING:
            _log.warning(
                "the queues were moving to the other engine when the configuration changed, and "
                "it has some of the messages: `ciphermq engine move` brings them back",
                moved=note.moved,
            )
            return
    if kind == "embedded":
        waiting, where = await _batches_in_cluster(settings), "RabbitMQ"
    else:
        directory = settings.storage.journal_directory
        where = f"the journal {directory}"
        try:
            waiting = 0 if is_empty(directory) else await count_messages(directory)
        except JournalError as error:
            _log.warning(f"{where}, which this server does not use, can't be read: {error}")
            return
    if waiting:
        _log.warning(
            f"{waiting} messages are still in {where}, and nobody gets them: `ciphermq engine "
            "move` brings them to this server's engine"
        )


async def _batches_in_cluster(settings: ServerSettings) -> int:
    """Return how many batches are in the cluster that the configuration still names."""
    if not settings.engine.addresses or settings.database is None:
        return 0
    options = cluster_options(settings.engine)
    from ciphermq.cluster.move.check import count_batches

    return await count_batches(options, settings.database)


def _asked_to_stop(stop: asyncio.Event, asked: list[float]) -> None:
    """Stop the broker, or end the process at the second request; `asked` has the times of the
    requests."""
    now = time.monotonic()
    if asked and now - asked[0] > _ONE_WISH:
        # The user doesn't want to wait. Nothing is lost, since the journal survives a killed
        # process.
        print("ciphermq: ended at once", file=sys.stderr)
        os._exit(1)
    asked.append(now)
    stop.set()


def _say_ready(
    where: HostPort, zmq: HostPort | None, http: HostPort | None, *, as_json: bool
) -> None:
    over_zmq = zmq and f"{ZMQ_SCHEME}://{format_address(zmq)}"
    if as_json:
        facts = {"ready": True, "address": format_address(where), "port": where[1]}
        over_http = http and f"http://{format_address(http)}"
        print_json({**facts, "zmq_address": over_zmq, "http": over_http, "pid": os.getpid()})
    else:
        too = f" and {over_zmq}" if over_zmq else ""
        # This is one write, so that no log line on the same terminal or file can split the line.
        sys.stdout.write(f"ciphermq ready on {format_address(where)}{too}\n")
        sys.stdout.flush()
