"""Watches the file through which a running server is asked to move its queues to another engine.

The cluster extension performs the move itself, after the server has restarted.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CipherMQError, ConfigError, NotInstalled
from ciphermq.server.cluster_extension import cluster_extension, has_cluster_extension
from ciphermq.server.cluster_parts import EngineMove
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.engine.interface import Engine
from ciphermq.server.settings import ServerSettings, load_server_settings
from ciphermq.server.storage.move_note import MoveFile, MoveStep

_POLL_INTERVAL: Final = 0.5
_MAX_NAMED: Final = 20
_REPORT_AFTER: Final = 0.05
"""Before a move between engines is reversed, its partly moved queues are finished. If that takes
longer than this many seconds, the wait is reported in the file that records the move.
"""

_log = get_logger("server")


async def watch_for_move(
    file: MoveFile,
    config: Path,
    move: EngineMove | None,
    stop: asyncio.Event,
    engine: Engine | None = None,
) -> None:
    """Wait until an operator asks to move the queues to another engine, then set `stop`.

    `move` is the move that is already under way, if any. The new move may reverse it. `engine` is
    the engine that serves the clients now.
    """
    while True:
        await asyncio.sleep(_POLL_INTERVAL)
        try:
            if (note := file.asked()) is None:
                continue
            kind = load_server_settings(config).engine.kind
        except (ConfigError, NotInstalled) as error:
            file.refuse(str(error))
            continue
        if kind != note.target:
            file.refuse(f'{config}, as the server reads it, says engine.kind = "{kind}"')
            continue
        # An interrupted move has left messages in both engines, so it may always go on.
        if kind == "rabbitmq" and not note.resumes and (obstacle := _exclusive_receivers(engine)):
            file.refuse(obstacle)
            continue
        file.noticed()
        if move is not None:
            await _finish_queues(file, move)
        _log.info("the queues are to move to another engine: the server starts again")
        stop.set()
        return


def _exclusive_receivers(engine: Engine | None) -> str:
    """Explain which connected receivers a cluster would refuse, or return "" if there are none."""
    queues = engine.outgoing.exclusive() if isinstance(engine, EmbeddedEngine) else []
    if not queues:
        return ""
    named = ", ".join(map(repr, queues[:_MAX_NAMED]))
    if len(queues) > _MAX_NAMED:
        named += f" and {len(queues) - _MAX_NAMED} more queues"
    return (
        f"a cluster has no exclusive receivers, so those of {named} would end with an error. Let "
        "the senders give the key (`send(..., key=...)`), remove the handler's `key` or the "
        "receiver's `exclusive=True`, and run `ciphermq engine move` again. Until then, keep "
        'engine.kind = "embedded" in config.toml'
    )


async def _finish_queues(file: MoveFile, move: EngineMove) -> None:
    """Finish moving the partly moved queues. If that takes a while, report it in `file`."""
    reason = "queues that are partly moved come first"
    report = asyncio.get_running_loop().call_later(_REPORT_AFTER, file.noticed, reason)
    try:
        await move.finish_queues()
    finally:
        report.cancel()


def abandon_move(file: MoveFile, error: Exception) -> bool:
    """Record why the new engine failed to start; return whether the former engine can be used."""
    expected = isinstance(error, CipherMQError)
    reason = str(error) if expected else f"{type(error).__name__}: {error}"
    try:
        if (note := file.read()) is not None and note.step is MoveStep.DONE:
            return False  # the move is complete, so the former engine has no queues
        file.abort(reason)
    except (CipherMQError, OSError) as problem:
        # The disk may be full, which could also be why the new engine failed to start. Log the
        # error and go on, because clients must still be able to consume their messages.
        _log.error(
            "the file that records the move of the queues can't be written", reason=str(problem)
        )
    _log.error(
        "the queues can't move; the server goes on as before", reason=reason, exc_info=not expected
    )
    return True


async def warn_of_the_other_engine(settings: ServerSettings) -> None:
    """Log a warning if messages are left in the engine that is not in use, with no move running."""
    note, kind = MoveFile(settings.storage.move_path).read(), settings.engine.kind
    if settings.database is None and note is not None and note.step is MoveStep.DONE:
        _log.warning(
            "the key records are in PostgreSQL since the queues moved there and back, and the "
            "configuration has no [database]: clients get outdated records. Write "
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
    if settings.engine.addresses and has_cluster_extension():
        await cluster_extension("engine.addresses").warn_of_stranded_messages(settings)
