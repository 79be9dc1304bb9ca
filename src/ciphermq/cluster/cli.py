"""``ciphermq engine``: move a broker's queues to a RabbitMQ cluster, or back."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from ciphermq._common.presence import is_dir
from ciphermq.cli.broker.server import ConfigOption
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import counted, print_json, printable
from ciphermq.errors import PreconditionFailed, Unfinished, UsageError

if TYPE_CHECKING:
    from ciphermq.server.settings import ServerSettings
    from ciphermq.server.storage.move_note import EngineKind, MoveFile, MoveNote

_POLL_INTERVAL: Final = 0.2
_NOTICE_TIMEOUT: Final = 5.0
"""Seconds to wait for a running server to notice that a move was requested."""
_RESTART_TIMEOUT: Final = 15.0
"""Seconds to wait for a server to come back if it has stopped during the move."""
_PROGRESS_INTERVAL: Final = 2.0
"""The minimum seconds between two printed progress lines."""
_STALL_TIMEOUT: Final = 15.0
"""Seconds without progress after which the command warns that the move may be stuck."""

_INTERNAL: Final = ("turns", "resumes")
"""The fields of a `MoveNote` that `--json` leaves out."""

group = typer.Typer(
    name="engine",
    no_args_is_help=True,
    help="Move a broker's queues to a RabbitMQ cluster, or back.",
)


@group.command()
def move(
    config: ConfigOption = None,
    home: HomeOption = None,
    status: Annotated[
        bool, typer.Option("--status", help="Only show how far the move is.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Move all queues of this machine's broker to the engine that its config.toml names now.

    First write `[engine]` and `[database]` into config.toml; the running broker keeps using its old
    settings. This command checks the new settings before it changes anything. The broker then
    restarts with the new engine, and moves its messages while clients keep working. If the broker
    crashes, the move continues at its next start.

    A move to a cluster is refused while an exclusive receiver is connected, such as a service whose
    handler has a `key`.

    The command ends when all messages have moved. Interrupting the command doesn't stop the move.
    If no broker is running, the command exits with status 1, and the move begins when the broker is
    started. `--status` also exits with status 1 if a move is under way but no broker is working on
    it.
    """
    from ciphermq.server.settings import check_files, load_server_settings
    from ciphermq.server.storage.move_note import MoveFile, MoveStep
    from ciphermq.server.storage.presence import is_server_absent

    path = config if config is not None else home_directory(home) / "server" / "config.toml"
    settings = load_server_settings(path)
    if not is_dir(settings.storage.directory):
        raise PreconditionFailed(
            f"no broker has run with {path}: there is no {settings.storage.directory}. Run this "
            "command on the broker's machine, with the broker's config.toml"
        )
    file = MoveFile(settings.storage.move_path)
    note, vhost = file.read(), settings.engine.vhost
    absent = is_server_absent(settings.storage.directory)
    if status:
        _show_status(note, absent=absent, as_json=as_json, vhost=vhost)
        return
    kind = settings.engine.kind
    pending = note is not None and note.under_way and note.target == kind
    if not pending or _must_ask_again(note, absent=absent):
        check_files(settings, path)
        if not _check(settings, path) and not pending:
            if note is None or note.target != kind or note.step is not MoveStep.DONE:
                raise PreconditionFailed(f"nothing is left to move to the engine of {path}")
            _show(note, as_json=as_json)
            return
        # A server may have been started while we ran the checks, and may have begun the pending
        # move. So read the move's file again before requesting the move.
        if not pending or _must_ask_again(file.read(), absent=is_server_absent(file.path.parent)):
            file.ask(kind)
    _follow(file, kind, as_json=as_json, vhost=vhost)


def _must_ask_again(note: MoveNote | None, *, absent: bool) -> bool:
    """Return whether a move that was requested earlier must be checked and requested again.

    `absent` says that no server is running.
    """
    from ciphermq.server.storage.move_note import MoveStep

    if note is None or note.interrupted or note.step in {MoveStep.ASKED, MoveStep.REFUSED}:
        return True
    return absent and note.begins


def _check(settings: ServerSettings, path: Path) -> bool:
    """Check that the move is possible, and return whether there is anything to move.

    If the move is not possible, raise an error that names the obstacle.
    """
    from ciphermq.cli.common.loop import run
    from ciphermq.cluster.assembly import cluster_options
    from ciphermq.cluster.move.contents import is_empty, read_topology

    engine, database = settings.engine, settings.database
    if not engine.addresses or database is None:
        raise UsageError(
            f"{path} names no cluster: give the addresses of the RabbitMQ nodes under [engine], "
            "and a [database]. They have to stay there for the way back, too"
        )
    options = cluster_options(engine)
    from ciphermq.cluster.move.check import check_alone, check_cluster

    if engine.kind == "embedded":
        return run(check_alone(options, database))
    journal = settings.storage.journal_directory
    run(check_cluster(options, database, read_topology(journal)))
    return not is_empty(journal)


def _follow(file: MoveFile, target: EngineKind, *, as_json: bool, vhost: str) -> None:
    """Show the move's progress until it is complete."""
    import time

    from ciphermq.server.storage.move_note import MoveStep
    from ciphermq.server.storage.presence import is_server_absent

    began, shown, said = time.monotonic(), 0.0, ""
    before, changed = None, began
    wait_until = began + _NOTICE_TIMEOUT
    while True:
        note = file.read()
        if note is None or note.step is MoveStep.REFUSED:
            reason = "the file that records the move is gone" if note is None else note.reason
            raise PreconditionFailed(
                f"nothing has moved, and the server goes on as before: {reason}"
            )
        if note.target != target:
            raise PreconditionFailed(_not_reversed(note))
        now = time.monotonic()
        if note.under_way and is_server_absent(file.path.parent):
            if now >= wait_until:
                raise Unfinished(_without_server(note))
            time.sleep(_POLL_INTERVAL)
            continue
        wait_until = now + _RESTART_TIMEOUT
        if note.interrupted or (note.step is MoveStep.ASKED and now - began > _NOTICE_TIMEOUT):
            raise Unfinished(describe(note))
        if note.step is MoveStep.DONE:
            _show(note, as_json=as_json, vhost=vhost)
            return
        if note != before:
            before, changed = note, now
        elif now - changed > _STALL_TIMEOUT:
            changed = now
            print(
                f"nothing has changed for {_STALL_TIMEOUT:.0f} s: the server's log may say why",
                file=sys.stderr,
                flush=True,
            )
        sentence = said if note.step is MoveStep.ASKED else describe(note)
        if not as_json and sentence != said and now - shown >= _PROGRESS_INTERVAL:
            print(printable(sentence), file=sys.stderr, flush=True)
            shown, said = now, sentence
        time.sleep(_POLL_INTERVAL)


def _show_status(note: MoveNote | None, *, absent: bool, as_json: bool, vhost: str) -> None:
    """Show how far a move is; raise `Unfinished` if it is under way and no server works on it."""
    if note is None or not note.under_way or not (absent or note.interrupted):
        _show(note, as_json=as_json, vhost=vhost)
        return
    if as_json:
        _show(note, as_json=True)
    raise Unfinished(_without_server(note) if absent else describe(note))


def _not_reversed(note: MoveNote) -> str:
    """Return the error text for when the move that is under way goes to the wrong engine.

    Either another command has requested that move, or the move could not be reversed as this
    command asked.
    """
    if not note.not_turned:
        return f'another command has asked for a move to engine.kind = "{note.target}"'
    return (
        f"the move under way can't be reversed: {note.not_turned}. Correct that and run this "
        f'command again, or write engine.kind = "{note.target}" into config.toml again'
    )


def _without_server(note: MoveNote) -> str:
    """Explain what will happen to a move that is under way while no server is running."""
    when = f'when the server is started with engine.kind = "{note.target}"'
    if note.begins:
        return f"no server runs: the move begins {when}"
    return f"no server runs: the move goes on {when}; {_moved(note)} so far"


def _moved(note: MoveNote) -> str:
    where = "RabbitMQ" if note.target == "rabbitmq" else "the journal"
    return f"{counted(note.moved, 'message')} moved to {where}"


def _show(note: MoveNote | None, *, as_json: bool, vhost: str | None = None) -> None:
    """Print a move's progress.

    If a move from RabbitMQ back to the journal is complete, also explain the emptied queues that
    remain in the virtual host `vhost`.
    """
    import msgspec

    if as_json:
        fields = None if note is None else msgspec.structs.asdict(note)
        print_json(fields and {name: fields[name] for name in fields if name not in _INTERNAL})
        return
    print(printable("no move was asked for" if note is None else describe(note)), flush=True)
    if vhost is not None and note is not None and note.target == "embedded" and note.complete:
        print(printable(_leftovers(vhost)), file=sys.stderr)


def _leftovers(vhost: str) -> str:
    """Return instructions for the queues that a move back to the journal leaves in RabbitMQ."""
    from ciphermq.cluster.move.rabbitmqctl import delete_command, list_command

    return (
        "The emptied queues stay in RabbitMQ, which may hold unacknowledged messages that a move "
        f"can't see. `{list_command(vhost)}` counts those, too. If it shows any, run this command "
        "again once RabbitMQ has released them: stop the server that has them, or restart the node "
        f"that leads their queue. If it shows none, `{delete_command(vhost)}` removes a queue."
    )


def describe(note: MoveNote) -> str:
    """Describe a move's progress in one sentence."""
    from ciphermq.server.storage.move_note import MoveStep

    match note.step:
        case MoveStep.ASKED:
            return (
                "no running server has noticed the move yet: it begins when the server is started "
                "(again)"
            )
        case MoveStep.STOPPING:
            before = f"; {note.reason}" if note.reason else ""
            return f"the server starts again with the new engine; its clients reconnect{before}"
        case MoveStep.REFUSED:
            return f"nothing has moved: {note.reason}"
    if note.interrupted:
        return (
            f"{_moved(note)}, and the server goes on with the former engine: {note.reason}. Run "
            "`ciphermq engine move` again, with either engine in config.toml"
        )
    said = [_moved(note)]
    if note.step is MoveStep.DONE:
        unseen = ", unless RabbitMQ still holds some" if note.target == "embedded" else ""
        said.append(f"all are there{unseen}")
    elif note.left and note.target == "embedded":
        said.append(f"{note.left} {'batch' if note.left == 1 else 'batches'} left")
    elif note.left:
        said.append(f"{note.left} left")
    if note.kept:
        named = ", ".join(f"{name} ({messages})" for name, messages in note.kept.items())
        said.append(f"these can't move and stay in the journal: {named}")
    if note.reason:
        said.append(f"the move is waiting: {note.reason}")
    return "; ".join(said)
