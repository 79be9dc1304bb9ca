"""``ciphermq peek``: show the headers of a queue's first batches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciphermq._common import limits
from ciphermq.cli.broker.queues import QueueArgument
from ciphermq.cli.common.connecting import administer
from ciphermq.cli.common.connection_options import ConnectionOptions, with_administration
from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.output import moment, print_json, print_table
from ciphermq.errors import NotFound

if TYPE_CHECKING:
    from ciphermq.client.client import Client


@with_administration
def peek(
    access: ConnectionOptions,
    queue: QueueArgument,
    count: Annotated[
        int, typer.Option("--count", "-n", min=1, max=limits.MAX_PEEK, help="Batches to show.")
    ] = 10,
    as_json: JsonOption = False,
) -> None:
    """Show the headers of a queue's first batches. Only their receiver can see more."""
    rows = peek_batches(access, queue, count)
    if as_json:
        print_json(rows)
    else:
        print_batches(rows)


async def has_no_dead_letters(client: Client, dead: str) -> bool:
    """Whether `dead` is the dead-letter queue of an existing queue, and was not made yet."""
    from ciphermq.protocol.ids import DEAD_PREFIX

    async def exists(name: str) -> bool:
        return name in [row["name"] async for row in client.rows("queues", name)]

    return await exists(dead.removeprefix(DEAD_PREFIX)) and not await exists(dead)


def peek_batches(access: ConnectionOptions, queue: str, count: int) -> list[dict[str, Any]]:
    """The first batches of a queue, with ids and times formatted for people."""
    from ciphermq.client.dead_letters import broker_ids
    from ciphermq.protocol.ids import message_id

    async def look(client: Client) -> list[dict[str, Any]]:
        try:
            return await client.peek(queue, count)
        except NotFound:
            if await has_no_dead_letters(client, queue):
                return []
            raise

    rows = administer(access, look)
    for row in rows:
        if row["dead"]:
            row["broker_ids"] = broker_ids(row["batch_id"], row["bitmap"], row["count"])
        row["batch_id"] = message_id(row["batch_id"], 0)
        for name in ("created", "expires", "published"):
            row[name] = moment(row.pop(f"{name}_ms"))
        row["due"] = moment(row.pop("due_ms", None))
        if row["dead"]:
            row["dead"]["at"] = moment(row["dead"].pop("at_ms", None))
    return list(rows)


def print_batches(rows: list[dict[str, Any]]) -> None:
    """Print the rows of `peek_batches` as a table."""
    columns = ["batch", "messages", "bytes", "from", "to", "key", "published", "tries"]
    delayed = any(row["due"] for row in rows)
    if delayed:
        columns += ["due"]
    dead_letters = any(row["dead"] for row in rows)
    if dead_letters:
        columns += ["from queue", "reason", "detail"]
    table = []
    for row in rows:
        cells = [row["batch_id"], row["messages"], row["size"], row["sender"]]
        cells += [",".join(row["receivers"]), row["routing_key"] or None]
        cells += [row["published"], row["redeliveries"]]
        if delayed:
            cells += [row["due"]]
        if dead_letters:
            why = row["dead"] or {}
            cells += [why.get("queue"), why.get("reason"), why.get("detail") or None]
        table.append(cells)
    print_table(columns, table)
