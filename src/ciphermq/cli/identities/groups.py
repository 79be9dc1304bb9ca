"""``ciphermq groups``: manage groups, whose members share one key and one queue."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciphermq._common import limits
from ciphermq.cli.common.connecting import connected, load_identity
from ciphermq.cli.common.connection_options import ConnectionOptions, with_access
from ciphermq.cli.common.loop import run
from ciphermq.cli.common.notices import notify
from ciphermq.cli.common.options import DefaultsToList, JsonOption, YesOption, without_log
from ciphermq.cli.common.output import moment, print_fields, print_json, print_table, report
from ciphermq.cli.common.values import DurationParser

if TYPE_CHECKING:
    from ciphermq.client.groups import Groups
    from ciphermq.identity.group_files import GroupFiles
    from ciphermq.protocol.grouprecord import GroupRecord


@without_log()
def complete_groups(ctx: typer.Context, incomplete: str) -> list[str]:
    """Return the identity's own groups that begin with `incomplete`, for shell completion.

    This must not print or raise anything.
    """
    from ciphermq.errors import CipherMQError

    home = ctx.params.get("home")
    try:
        found = _files(ctx.params.get("identity"), Path(home) if home else None).names()
    except CipherMQError, OSError:
        return []
    return [name for name in found if name.startswith(incomplete)]


_Group = Annotated[
    str,
    typer.Argument(
        metavar="GROUP",
        help="Its name: yours, / and a second part, such as alice/orders.",
        autocompletion=complete_groups,
    ),
]
_Members = Annotated[list[str], typer.Argument(metavar="CLIENT", help="Clients.")]


def list_(access: ConnectionOptions, as_json: JsonOption = False) -> None:
    """List your own groups. `groups` alone does the same.

    If the broker can't be asked, the list shows the records that this copy of the identity has.
    """
    from ciphermq.errors import CipherMQError
    from ciphermq.protocol import grouprecord

    async def update(groups: Groups) -> Sequence[GroupRecord]:
        await groups.keep()
        return await groups.missing()

    files = _files(access.identity, access.home)
    try:
        records = list(_with_groups(access, update))
    except CipherMQError as error:
        notify(f"this list may be outdated, because the broker was not asked: {error}")
        records = []
    records += [
        grouprecord.parse(data).record for data in map(files.read, files.existing()) if data
    ]
    entries = [_described(each) for each in sorted(records, key=lambda record: record.group)]
    if as_json:
        print_json(entries)
        return
    rows = [(each["group"], ", ".join(each["members"]), each["not_after"]) for each in entries]
    print_table(("group", "members", "record expires"), rows)


def show(
    access: ConnectionOptions,
    name: Annotated[str, typer.Argument(metavar="GROUP", help="Any group.")],
    as_json: JsonOption = False,
) -> None:
    """Show who the members of a group are, by the record that its owner has signed."""
    record = _with_groups(access, lambda groups: groups.show(name))
    about = {**_described(record), "key_id": record.key_id.hex()}
    if as_json:
        print_json(about)
        return
    print_fields(about | {key: ", ".join(about[key]) or None for key in ("members", "without_key")})


def create(
    access: ConnectionOptions,
    name: _Group,
    members: Annotated[
        list[str] | None,
        typer.Argument(metavar="CLIENT", help="Members besides yourself.", show_default=False),
    ] = None,
    days: Annotated[
        int,
        typer.Option(
            "--days",
            parser=DurationParser(
                unit="d", min=1, max=limits.MAX_KEY_RECORD_LIFETIME // limits.DAY, whole=True
            ),
            metavar="DAYS",
            help="How long each record is valid. A malicious broker can hide a member's removal "
            "from senders for that long, and they can send for that long while you are offline.",
        ),
    ] = limits.GROUP_RECORD_DAYS,
    as_json: JsonOption = False,
) -> None:
    """Make a group and its queue. Clients send to its name, and its members receive from it."""
    record = _with_groups(access, lambda groups: groups.create(name, members or (), days=days))
    _report("is made", record, as_json=as_json)


def add(
    access: ConnectionOptions, name: _Group, members: _Members, as_json: JsonOption = False
) -> None:
    """Add members. They can open everything that was ever sent to the group."""
    _report(
        "is changed",
        _with_groups(access, lambda groups: groups.add(name, *members)),
        as_json=as_json,
    )


def remove(
    access: ConnectionOptions, name: _Group, members: _Members, as_json: JsonOption = False
) -> None:
    """Remove members. They can't open new messages, but keep the keys to earlier ones."""
    _report(
        "is changed",
        _with_groups(access, lambda groups: groups.remove(name, *members)),
        as_json=as_json,
    )


def renew(
    access: ConnectionOptions,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[GROUP]",
            help="One group.  [default: all of yours]",
            autocompletion=complete_groups,
            show_default=False,
        ),
    ] = None,
    days: Annotated[
        int | None,
        typer.Option(
            "--days",
            parser=DurationParser(
                unit="d", min=1, max=limits.MAX_KEY_RECORD_LIFETIME // limits.DAY, whole=True
            ),
            metavar="DAYS",
            help="How long records are valid from now on.  [default: as before]",
            show_default=False,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Extend the validity of your groups, by signing their keys and member lists again.

    Your client does this every day while it is connected. If it is rarely connected, run this
    command from cron. It also takes over the groups that another copy of your identity has created.
    To take over a group whose record has expired, name that group.
    """

    async def all_of_them(groups: Groups) -> Sequence[GroupRecord]:
        if name is None:
            return await groups.renew_all(days=days)
        return [await groups.renew(name, days=days)]

    records = _with_groups(access, all_of_them)
    if as_json:
        print_json([_described(record) for record in records])
        return
    for record in records:
        _report("is renewed", record, as_json=False)


def delete(
    access: ConnectionOptions, name: _Group, yes: YesOption = False, as_json: JsonOption = False
) -> None:
    """Delete a group, and its queue with its messages."""
    from ciphermq.cli.common.options import confirm
    from ciphermq.cli.common.output import counted

    confirm(f"Delete the group {name!r} and all messages in its queue?", yes=yes)
    lost = _with_groups(access, lambda groups: groups.delete(name))
    said = f"The group {name} is deleted, and {counted(lost, 'message')} with it."
    report(said, {"group": name, "messages": lost}, as_json=as_json)


# --- helpers --------------------------------------------------------------------------------------


def _files(identity: str | None, home: Path | None) -> GroupFiles:
    from ciphermq.identity import lookup
    from ciphermq.identity.directory import IdentityDirectory
    from ciphermq.identity.files import GROUPS, IdentitySettings
    from ciphermq.identity.group_files import GroupFiles

    path = lookup.find_for_client(identity, home)
    where, owner = IdentityDirectory(path), IdentitySettings.read(path).name
    return GroupFiles(where.state / GROUPS, owner, lambda: where.mounted_files(GROUPS))


def _with_groups[T](access: ConnectionOptions, work: Callable[[Groups], Awaitable[T]]) -> T:
    identity = load_identity(access)

    async def connected_work() -> T:
        async with connected(access, identity) as client:
            return await work(client.groups)

    return run(connected_work())


def _described(record: GroupRecord) -> dict[str, Any]:
    return {
        "group": record.group,
        "members": list(record.clients),
        "without_key": [member.client for member in record.members if member.secret is None],
        "suite": record.suite.name,
        "version": record.version,
        "not_before": moment(record.not_before_ms),
        "not_after": moment(record.not_after_ms),
    }


def _report(done: str, record: GroupRecord, *, as_json: bool) -> None:
    from ciphermq.crypto.pki import dates

    about = _described(record)
    report(
        f"The group {record.group} {done}, until {dates.to_text(record.not_after_ms)}. Members: "
        f"{', '.join(record.clients)}.",
        about,
        as_json=as_json,
    )
    if about["without_key"] and not as_json:
        print(
            f"Without a valid key now: {', '.join(about['without_key'])}. Run `ciphermq groups "
            "renew` once they have connected, after `ciphermq keys trust NAME` for a new key."
        )


group = typer.Typer(
    name="groups", cls=DefaultsToList, help="Groups: several identities consume one queue."
)
group.command("list")(with_access(list_))
group.command()(with_access(show))
group.command()(with_access(create))
group.command()(with_access(add))
group.command()(with_access(remove))
group.command()(with_access(renew))
group.command()(with_access(delete))
