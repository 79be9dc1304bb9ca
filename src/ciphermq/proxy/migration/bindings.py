"""Copies bindings with the exact types of their arguments.

RabbitMQ's management API reports a binding's arguments without their AMQP types. But it also
reports a hash of the typed arguments. So the move creates a binding for each candidate type in a
scratch virtual host, and takes the type whose hash matches.
"""

from __future__ import annotations

import json

import pamqp.commands as spec

from ciphermq.proxy.migration import field_tables
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.definitions import Json
from ciphermq.proxy.migration.methods import AmqpBindExchange, AmqpBindQueue
from ciphermq.proxy.migration.scratch import scratch

Types = dict[str, field_tables.Table]
"""The typed arguments of bindings, keyed by the JSON text that the API reports for them."""


def canonical_arguments(binding: Json) -> str:
    """Return a binding's arguments as JSON with sorted keys."""
    return json.dumps(binding["arguments"], sort_keys=True)


def odd(bindings: list[Json]) -> list[Json]:
    """Return the bindings that the management API can't copy exactly.

    The API reports a binding's arguments as JSON, which loses some of their AMQP types.
    """
    return [each for each in bindings if not field_tables.is_plain(each.get("arguments") or {})]


async def find_types(vhost: str, source: MoveEnd, target: MoveEnd, bindings: list[Json]) -> Types:
    """Find out the AMQP types of these bindings' arguments, which the management API omits.

    Arguments whose types can't be determined are missing from the result.
    """
    if not bindings:
        return {}
    listed: list[Json] = await source.api.ask("GET", "bindings", vhost)
    wanted = {canonical_arguments(each): _digest(each) for each in listed}
    tried: dict[str, tuple[str, field_tables.Table]] = {}
    async with scratch(target, vhost, {}) as name:
        link = await target.link(name)
        try:
            declare = spec.Queue.Declare(exclusive=True)
            queue = (await link.call(declare, spec.Queue.DeclareOk)).queue or ""
            for text, arguments in {
                canonical_arguments(each): each["arguments"] for each in bindings
            }.items():
                for table in field_tables.possible(arguments):
                    key = str(len(tried))
                    tried[key] = text, table
                    bind = AmqpBindQueue(
                        queue=queue, exchange="amq.direct", routing_key=key, nowait=True
                    )
                    bind.table = field_tables.encode(table)
                    link.send(bind)
                await link.messages(queue)
            made: list[Json] = await target.api.ask("GET", "bindings", name)
        finally:
            await link.close()
    found: Types = {}
    for each in made:
        text, table = tried.get(each["routing_key"], ("", []))
        if text and _digest(each) == wanted.get(text):
            found.setdefault(text, table)
    return found


def _digest(binding: Json) -> str:
    """Return the hash of a binding's typed arguments, from the end of its `properties_key`."""
    return str(binding["properties_key"]).rpartition("~")[2]


async def bind(vhost: str, target: MoveEnd, bindings: list[Json], types: Types) -> None:
    """Create these bindings at the target over AMQP, with the argument types in `types`."""
    if not bindings:
        return
    link = await target.link(vhost)
    try:
        for each in bindings:
            source, key = each["source"], each["routing_key"]
            if each["destination_type"] == "queue":
                to_queue = AmqpBindQueue(
                    queue=each["destination"], exchange=source, routing_key=key
                )
                to_queue.table = field_tables.encode(types[canonical_arguments(each)])
                await link.call(to_queue, spec.Queue.BindOk)
            else:
                on = AmqpBindExchange(
                    destination=each["destination"], source=source, routing_key=key
                )
                on.table = field_tables.encode(types[canonical_arguments(each)])
                await link.call(on, spec.Exchange.BindOk)
    finally:
        await link.close()
