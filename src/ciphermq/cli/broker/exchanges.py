"""``ciphermq exchanges``, ``bind`` and ``unbind``."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from ciphermq.cli.common.connecting import ask, list_rows
from ciphermq.cli.common.connection_options import ConnectionOptions, with_administration
from ciphermq.cli.common.options import DefaultsToList, JsonOption
from ciphermq.cli.common.output import print_json, print_table, report, warn_of_pattern

group = typer.Typer(
    name="exchanges", cls=DefaultsToList, help="List, declare and delete exchanges."
)


class ExchangeKind(StrEnum):
    """The types of exchange, with the values of `protocol.topology.ExchangeType`."""

    DIRECT = "direct"
    FANOUT = "fanout"
    TOPIC = "topic"


ExchangeArgument = Annotated[str, typer.Argument(metavar="EXCHANGE", help="The exchange's name.")]
QueueArgument = Annotated[str, typer.Argument(metavar="QUEUE", help="The queue's name.")]
KeyOption = Annotated[
    str,
    typer.Option(
        "--key",
        "-k",
        help="Routing key to match; for a topic exchange a pattern, * one word and # any number.",
    ),
]


@group.command("list")
@with_administration
def list_exchanges(access: ConnectionOptions, as_json: JsonOption = False) -> None:
    """List exchanges. `exchanges` alone does the same."""
    rows = list_rows(access, "exchanges")
    if as_json:
        print_json(rows)
        return
    print_table(
        ("exchange", "type", "owner"),
        ((row["name"], row["type"], row["owner"] or None) for row in rows),
    )


@group.command()
@with_administration
def bindings(access: ConnectionOptions, as_json: JsonOption = False) -> None:
    """List the bindings: which exchange routes which key to which queue."""
    rows = list_rows(access, "bindings")
    if as_json:
        print_json(rows)
        return
    print_table(
        ("exchange", "key", "queue"),
        ((row["exchange"], row["routing_key"], row["queue"]) for row in rows),
    )


@group.command()
@with_administration
def declare(
    access: ConnectionOptions,
    exchange: ExchangeArgument,
    kind: Annotated[
        ExchangeKind, typer.Option("--type", "-t", help="How the exchange chooses queues.")
    ] = ExchangeKind.DIRECT,
    as_json: JsonOption = False,
) -> None:
    """Make an exchange, which you own. If it exists with the same properties, nothing happens."""
    from ciphermq.protocol.cmq2 import frames

    ask(access, frames.Declare, exchange={"name": exchange, "type": kind.value})
    report(f"exchange {exchange!r} exists", {"exchange": exchange}, as_json=as_json)


@group.command()
@with_administration
def delete(
    access: ConnectionOptions,
    exchange: ExchangeArgument,
    if_unused: Annotated[
        bool, typer.Option("--if-unused", help="Only if nothing is bound to it.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Delete an exchange and its bindings. No message is lost: exchanges hold none."""
    from ciphermq.protocol.cmq2 import frames

    ask(access, frames.Delete, exchange=exchange, if_unused=if_unused)
    report(f"exchange {exchange!r} is deleted", {"exchange": exchange}, as_json=as_json)


@with_administration
def bind(
    access: ConnectionOptions,
    exchange: ExchangeArgument,
    queue: QueueArgument,
    key: KeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Route messages with a matching key from an exchange to a queue."""
    from ciphermq.protocol.cmq2 import frames

    binding = {"exchange": exchange, "queue": queue, "routing_key": key}
    ask(access, frames.Bind, **binding)
    if not as_json:
        warn_of_pattern(key)
    report(f"{exchange!r} routes the key {key!r} to {queue!r}", binding, as_json=as_json)


@with_administration
def unbind(
    access: ConnectionOptions,
    exchange: ExchangeArgument,
    queue: QueueArgument,
    key: KeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Remove a binding. Give the same `--key` that you gave to `bind`.

    A running service or subscriber restores its own binding within seconds. To end its
    subscription, stop it first, or take away its right to the exchange.
    """
    from ciphermq.protocol.cmq2 import frames

    binding = {"exchange": exchange, "queue": queue, "routing_key": key}
    ask(access, frames.Unbind, **binding)
    said = f"{exchange!r} no longer routes the key {key!r} to {queue!r}"
    report(said, binding, as_json=as_json)
