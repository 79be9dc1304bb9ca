"""``ciphermq audit``: read a broker's or proxy's audit trail, and check that it is complete."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ciphermq._common.presence import is_dir, is_file, matching
from ciphermq.cli.common.errors import STORED
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import counted, print_json, printable
from ciphermq.cli.common.values import TimeParser
from ciphermq.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ciphermq.audit.heads import HeadFile
    from ciphermq.audit.verify import Verdict

group = typer.Typer(
    name="audit",
    no_args_is_help=True,
    help="Read an audit trail, and check that nobody has changed it.",
)

DirectoryArgument = Annotated[
    Path | None,
    typer.Argument(
        help="The trail's directory, a server's directory or its data directory. Default: the "
        "trail of the deployment's broker.",
        show_default=False,
    ),
]


@group.command()
def verify(
    directory: DirectoryArgument = None,
    heads: Annotated[
        list[Path] | None,
        typer.Option(
            "--heads",
            help="The file in which a client has stored the trail's hashes (audit-heads.json in "
            "its identity), or a folder of such files; may be repeated. Default: the files of all "
            "identities on this machine.",
            show_default=False,
        ),
    ] = None,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check an audit trail for missing or changed entries. A broker may be running.

    Whoever can write the trail's files could rewrite all of it. So each client stores the hash of
    the newest entry when it connects, and this command compares the trail with those hashes. It
    can't prove that the entries after the newest such hash are unchanged. The command changes
    nothing.
    """
    import msgspec

    from ciphermq.audit.verify import verify as verify_trail

    there = home_directory(home)
    kept = list(_given_head_files(heads) if heads else _local_head_files(there))
    found = verify_trail(_find_trail(directory, there), witnesses=kept)
    if heads and not found.proved and found.sound:
        found.problems.append(
            "no hash in the files of --heads matches an entry of this trail: the trail may have "
            "been replaced, or these clients have used another broker"
        )
    if as_json:
        print_json(msgspec.to_builtins(found))
    else:
        _print(found)
    if not found.sound:
        raise typer.Exit(STORED)


def _print(found: Verdict) -> None:
    print(
        f"trail {printable(found.trail)}: entries {found.first} to {found.last} in "
        f"{counted(found.files, 'file')}, {printable(found.since)} to {printable(found.until)}"
    )
    if found.removed_by:
        doubt = ""
        if found.removed_by > found.proved:
            doubt = ". No client's hash covers that entry, so it could be forged"
        print(
            f"entries 1 to {found.first - 1} were removed at {printable(found.removed_at)}, "
            f"according to entry {found.removed_by}{doubt}"
        )
    print(f"the newest entry, {found.last}, has the hash {found.last_hash}")
    if found.incomplete:
        print(
            f"the trail ends with {counted(found.incomplete, 'byte')} of an incomplete entry. That "
            "is normal if the broker is writing right now, or crashed during a write"
        )
    if found.unchecked_until:
        print(
            f"clients have dropped some hashes that they stored up to {found.unchecked_until}, so "
            "a change before that time may go unnoticed"
        )
    for problem in found.problems:
        print(printable(problem))
    print(_conclusion(found))


def _conclusion(found: Verdict) -> str:
    if found.problems:
        return "FAILED: the trail can't be trusted, for the reasons above"
    if not found.proved:
        return (
            "no damage was found, but a rewrite of the whole trail would go unnoticed, because no "
            "client's hash of it was found. Give a client's audit-heads.json with --heads"
        )
    proved = (
        f"OK: the trail is consistent, and clients have seen it up to entry {found.proved}, so "
        "that part is unchanged"
    )
    if found.proved == found.last:
        return proved
    return f"{proved}. A change to later entries would go unnoticed"


@group.command()
def show(
    directory: DirectoryArgument = None,
    by: Annotated[
        str | None,
        typer.Option(
            "--by", help="Only what this client or administrator did.", show_default=False
        ),
    ] = None,
    event: Annotated[
        str | None,
        typer.Option("--event", help="Only events with this text in them.", show_default=False),
    ] = None,
    since: Annotated[
        datetime | None,
        typer.Option(
            "--since",
            parser=TimeParser(periods=True),
            metavar="TIME",
            help="Only from this time on: 2026-12-21, 2026-12-21T08:00 (local time), with Z or "
            "+02:00, yesterday, '2h ago'.",
            show_default=False,
        ),
    ] = None,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print an audit trail's entries, oldest first. --json prints the stored lines unchanged."""
    from ciphermq.audit.verify import read_trail

    for path, read in read_trail(_find_trail(directory, home_directory(home))):
        if read.torn:
            continue  # an incomplete last line, which the broker may still be writing
        if read.entry is None:
            print(f"{path.name}: skipped a line that is not a valid entry")
            continue
        members = json.loads(read.line)
        if by is not None and members.get("by") != by:
            continue
        if event is not None and event.lower() not in read.entry.event.lower():
            continue
        if since is not None and _is_before(read.entry.time, since):
            continue
        if as_json:
            print(read.line.decode())
            continue
        for name in ("number", "time", "previous", "event"):
            members.pop(name)
        details = "".join(f"  {key}={printable(_text(value))}" for key, value in members.items())
        print(f"{printable(read.entry.time)}  {printable(read.entry.event)}{printable(details)}")


def _is_before(time: str, since: datetime) -> bool:
    """Return whether `time` is before `since`.

    A time that is unreadable or has no zone gives False, so that no filter can hide its entry.
    """
    try:
        return datetime.fromisoformat(time) < since
    except ValueError, TypeError:
        return False


def _text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _find_trail(directory: Path | None, home: Path) -> Path:
    """Return the directory of the audit trail that the user means.

    `directory` may be the trail's own directory, a server's directory or a data directory. If it is
    None, the server's directory in the deployment `home` is used.
    """
    from ciphermq.server.settings.server import AUDIT_DIRECTORY

    start = home / "server" if directory is None else directory
    for place in (start / "data" / AUDIT_DIRECTORY, start / AUDIT_DIRECTORY):
        if is_dir(place):
            return place
    return start


def _given_head_files(paths: list[Path]) -> Iterator[HeadFile]:
    from ciphermq.audit.heads import read_witness

    for path in paths:
        found = matching(path, "*.json") if is_dir(path) else [path]
        if not found or not is_file(found[0]):
            raise UsageError(f"--heads {path}: there is no such file, or no *.json in the folder")
        yield from map(read_witness, found)


def _local_head_files(home: Path) -> Iterator[HeadFile]:
    from ciphermq.audit.heads import read_witness
    from ciphermq.identity import lookup
    from ciphermq.identity.directory import IdentityDirectory
    from ciphermq.identity.files import AUDIT_HEADS

    for identity in lookup.known(home):
        for directory in dict.fromkeys((identity, IdentityDirectory(identity).state)):
            yield read_witness(directory / AUDIT_HEADS)
