"""``ciphermq dead``: list a queue's dead letters, and redrive them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from ciphermq._common import limits
from ciphermq.cli.broker.peek import has_no_dead_letters, peek_batches, print_batches
from ciphermq.cli.broker.queues import QueueArgument
from ciphermq.cli.common.connecting import administer, list_rows
from ciphermq.cli.common.connection_options import ConnectionOptions, with_administration
from ciphermq.cli.common.options import DefaultsToList, JsonOption
from ciphermq.cli.common.output import counted, print_json, print_table, report
from ciphermq.errors import NotFound

if TYPE_CHECKING:
    from ciphermq.client.client import Client

dead = typer.Typer(
    name="dead", cls=DefaultsToList, help="List dead letters, or redrive them to their queue."
)


@dead.command("list")
@with_administration
def list_dead(
    access: ConnectionOptions,
    queue: Annotated[
        str | None,
        typer.Argument(
            metavar="QUEUE",
            help="The queue whose dead letters to show.  [default: how many each queue has]",
            show_default=False,
        ),
    ] = None,
    count: Annotated[
        int, typer.Option("--count", "-n", min=1, max=limits.MAX_PEEK, help="Batches to show.")
    ] = 100,
    as_json: JsonOption = False,
) -> None:
    """List dead letters and their reasons. `dead` alone does the same."""
    from ciphermq.protocol.ids import DEAD_PREFIX

    if queue is not None:
        rows = peek_batches(access, dead_queue(queue), count)
        if as_json:
            print_json(rows)
        else:
            print_batches(rows)
        return
    rows = list_rows(access, "queues", DEAD_PREFIX)
    if as_json:
        print_json(rows)
        return
    print_table(
        ("queue", "dead letters", "batches", "bytes"),
        (
            [row["name"].removeprefix(DEAD_PREFIX)]
            + [row[column] for column in ("messages_ready", "batches", "bytes")]
            for row in rows
        ),
    )


@dead.command()
@with_administration
def redrive(
    access: ConnectionOptions,
    queue: QueueArgument,
    count: Annotated[
        int | None,
        typer.Option("--count", "-n", min=1, help="Messages, oldest first.  [default: all]"),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Put a queue's dead letters back where they were, unchanged, after the cause is corrected.

    A dead letter stays if its queue is full, is deleted, or now belongs to another client.
    """
    dead = dead_queue(queue)

    async def move(client: Client) -> tuple[int, int]:
        try:
            moved = await client.redrive(dead, count)
        except NotFound:
            if not await has_no_dead_letters(client, dead):
                raise
            return 0, 0
        rows = [row async for row in client.rows("queues", dead) if row["name"] == dead]
        return moved, sum(row["messages_ready"] for row in rows)

    moved, left = administer(access, move)
    said = f"{counted(moved, 'message')} put back from {dead!r}"
    if left and count is None:
        said += f"; {left:,} still there: the queue is full or deleted, or another client's"
    report(said, {"queue": queue, "messages": moved, "left": left}, as_json=as_json)


def dead_queue(queue: str) -> str:
    """The dead-letter queue of `queue`, or `queue` itself if it is one."""
    from ciphermq.protocol.ids import DEAD_PREFIX

    return queue if queue.startswith(DEAD_PREFIX) else DEAD_PREFIX + queue
