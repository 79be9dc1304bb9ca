"""``ciphermq journal``: check a broker's journal, and repair a damaged one."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ciphermq._common.presence import is_dir, matching
from ciphermq.cli.broker.backup import CONFIG
from ciphermq.cli.common.errors import STORED
from ciphermq.cli.common.options import JsonOption, YesOption, confirm
from ciphermq.cli.common.output import print_json, print_table, printable
from ciphermq.errors import ConfigError, UsageError

if TYPE_CHECKING:
    from ciphermq.server.journal.tools import Problem
    from ciphermq.server.storage.inspection import BrokerStorage, Inspection

group = typer.Typer(
    name="journal", no_args_is_help=True, help="Check a broker's journal, or repair a damaged one."
)

DirectoryArgument = Annotated[
    Path,
    typer.Argument(
        help="The server's directory or its config.toml; or its data directory, or the journal in "
        "that.",
        exists=True,
        show_default=False,
    ),
]


def locate(path: Path) -> tuple[Path, BrokerStorage | None]:
    """Find a broker's journal, given a configuration file or a directory that the user has named.

    Return the journal's directory and the broker's storage as a whole. The storage is None if
    `path` is a journal on its own, outside a data directory.
    """
    from ciphermq.server.journal import OsFiles, tools
    from ciphermq.server.settings import load_server_settings
    from ciphermq.server.settings.server import JOURNAL_DIRECTORY
    from ciphermq.server.storage.inspection import BrokerStorage

    def configured(config: Path) -> BrokerStorage:
        settings = load_server_settings(config, secrets=False)
        return BrokerStorage(settings.storage.directory, settings, config)

    if not is_dir(path):
        storage = configured(path)
        return storage.journal, storage
    data = path
    if not is_dir(path / JOURNAL_DIRECTORY):
        # Ignore a missing or invalid configuration, because a journal can be checked without it.
        with contextlib.suppress(ConfigError):
            storage = configured(path / CONFIG)
            return storage.journal, storage
        if is_dir(path / "data" / JOURNAL_DIRECTORY):
            data = path / "data"
        elif path.absolute().name == JOURNAL_DIRECTORY:
            data = path.absolute().parent
        elif tools.has_log(OsFiles(), path):
            return path, None
    for config in (data / CONFIG, data.absolute().parent / CONFIG):
        with contextlib.suppress(ConfigError):
            if (storage := configured(config)).directory.resolve() == data.resolve():
                return data / JOURNAL_DIRECTORY, storage
    return data / JOURNAL_DIRECTORY, BrokerStorage(data)


def _inspect(storage: BrokerStorage | None) -> Inspection:
    """Look for missing parts of the broker's storage, and for damage in a SQLite catalog.

    The journal's contents are not checked here.
    """
    import asyncio

    from ciphermq.server.catalog.copying import find_damage
    from ciphermq.server.storage.inspection import Inspection, Loss, LostPart, inspect

    if storage is None:
        return Inspection([], {}, None, None)
    found = asyncio.run(inspect(storage))
    if found.unchecked is not None:
        print(printable(f"the catalog is not checked: {found.unchecked}"), file=sys.stderr)
    elif found.catalog and not storage.in_postgres and (damage := find_damage(storage.catalog)):
        reason = f"the catalog is damaged ({damage})"
        found.losses.append(Loss(LostPart.UNREADABLE_CATALOG, storage.catalog, reason))
    return found


def _problems(found: Inspection) -> list[Problem]:
    from ciphermq.server.journal.tools import Problem

    return [Problem(loss.path, 0, 0, loss.reason) for loss in found.losses]


@group.command()
def verify(directory: DirectoryArgument, as_json: JsonOption = False) -> None:
    """Check the whole journal, the catalog and its key, and list what is damaged or missing.

    The command changes nothing, and a broker may be running.
    """
    import msgspec

    from ciphermq.cli.common.output import bar
    from ciphermq.server.journal import OsFiles, tools

    journal, storage = locate(directory)
    inspection = _inspect(storage)
    others = _problems(inspection)
    found = tools.JournalCheck(0, 0, 0, 0, 0, [], None)
    if not others or tools.has_log(OsFiles(), journal):
        with bar("verifying", shown=not as_json) as progress:
            found = tools.verify(journal, progress=progress)
    found.problems.extend(others)
    if as_json:
        print_json(msgspec.to_builtins(found, enc_hook=str))
    else:
        print(
            f"{found.segments} segments, {found.size} bytes, {found.groups} groups, "
            f"{found.records} records, {found.payloads} payloads"
        )
        if found.torn is not None:
            print(
                "the last write is incomplete, and the broker's next start removes it: "
                f"{found.torn.describe()}"
            )
        _print_problems(found.problems, storage, inspection)
    if found.problems:
        raise typer.Exit(STORED)


def _print_problems(
    problems: list[Problem], storage: BrokerStorage | None, inspection: Inspection
) -> None:
    for problem in problems:
        print(problem.describe())
    if not problems:
        print("sound")
    elif storage is not None and not inspection.is_repairable:
        print(printable(f"damaged: {storage.refusal(inspection.losses)}"))
    else:
        print(
            "damaged: restore a backup, or run `ciphermq journal repair` to go on without the lost "
            "parts. If only payloads fail their checksums, the broker needs neither: it starts, "
            "and makes their messages dead letters with the reason `payload-damaged`"
        )


@group.command()
def repair(
    directory: DirectoryArgument, yes: YesOption = False, as_json: JsonOption = False
) -> None:
    """Accept the loss of what is damaged or missing, so that the broker starts with the rest.

    The command copies everything undamaged into a new journal, and keeps the old files beside it.
    If the catalog is damaged or its key is lost, the catalog is moved aside. Nothing is deleted.
    Stop the broker first, and run the command as the broker's user.
    """
    import msgspec

    from ciphermq.cli.common.output import bar
    from ciphermq.server.journal import OsFiles, tools
    from ciphermq.server.journal.repair import Repaired
    from ciphermq.server.journal.repair import repair as repair_journal
    from ciphermq.server.storage.acceptance import accept, check_acceptable

    journal, storage = locate(directory)
    found = _inspect(storage)
    if storage is not None:
        check_acceptable(storage, found)
    others = _problems(found)
    lost = "".join(f"{problem.describe()}. " for problem in others)
    confirm(f"{lost}Keep everything undamaged of {journal}, and discard the rest?", yes=yes)
    done = Repaired(changed=False, records=0, lost=[], snapshot="", aside=None)
    if not others or tools.has_log(OsFiles(), journal) or matching(journal, "repaired-*"):
        with bar("salvaging", shown=not as_json) as progress:
            done = repair_journal(journal, progress=progress)
    replaced = []
    if storage is not None and (others or (done.changed and found.markers)):
        replaced = accept(storage, found)
        done = msgspec.structs.replace(done, changed=True, lost=[*done.lost, *others])
    if as_json:
        print_json({**msgspec.to_builtins(done, enc_hook=str), "replaced": replaced})
    elif not done.changed:
        print(f"undamaged: {done.records} records, nothing was changed")
    else:
        print(f"repaired: {done.records} records are in the {'new ' if done.aside else ''}journal")
        for problem in done.lost:
            print(f"lost: {problem.describe()}")
        for sentence in filter(None, (done.snapshot, *replaced)):
            print(sentence)
        if done.aside is not None:
            print(f"the old files are in {done.aside}")


@group.command("start-empty")
def start_empty(
    directory: Annotated[
        Path,
        typer.Argument(
            help="The server's directory or its config.toml.",
            exists=True,
            show_default=False,
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Let a broker whose data is lost start again with an empty data directory.

    Such a broker normally refuses to start, because its volume may merely be unmounted. The command
    deletes nothing, and refuses a directory that has data. Run it as the broker's user.

    Clients then register their keys and declare their queues again by themselves. Meanwhile, their
    names stay reserved for them, and senders wait. Queues that were paused deliver again.
    """
    from ciphermq.server.storage import acceptance

    _, storage = locate(directory)
    if storage is None:
        raise UsageError(f"{directory} holds a journal, and this command deletes nothing")
    names = acceptance.start_empty(storage)
    _warn_of_lost_crls(storage)
    count = len(names.inboxes) + len(names.queues) + len(names.exchanges)
    if as_json:
        listed = {"names": count, "complete": names.complete}
        print_json({"directory": str(storage.directory), **listed})
        return
    print(f"the next start makes a new journal and catalog in {storage.directory}")
    if names.complete:
        print(
            f"the names of {count} former inboxes, queues and exchanges stay reserved: no other "
            "client can take a name before its owner has connected or declared it again"
        )
    else:
        print(
            "no complete list of the former inboxes, queues and exchanges was found, so the names "
            "in the access rules are reserved for their owners"
        )


def _warn_of_lost_crls(storage: BrokerStorage) -> None:
    from ciphermq.server.certificates.crl_cache import crl_cache_path

    settings = storage.settings
    if settings is None or settings.tls.crl_path is None:
        return
    if crl_cache_path(settings, storage.config, shared=False) is None:
        print(
            f"warning: the only CRL here is {settings.tls.crl_path}. If the CA has revoked a "
            "certificate since, copy its crl.pem there before you start the broker",
            file=sys.stderr,
        )


@group.command()
def stats(directory: DirectoryArgument, as_json: JsonOption = False) -> None:
    """Show the size and record counts of each of the journal's files (segments).

    The command changes nothing, and a broker may be running.
    """
    import msgspec

    from ciphermq.server.journal import tools

    rows = tools.stats(locate(directory)[0])
    if as_json:
        print_json(msgspec.to_builtins(rows))
        return
    print_table(
        ["segment", "bytes", "groups", "records", "payload bytes", "first", "last"],
        [
            (
                row.segment,
                row.size,
                row.groups,
                row.records,
                row.payload_bytes,
                row.first_lsn,
                row.last_lsn,
            )
            for row in rows
        ],
    )
