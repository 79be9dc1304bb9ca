"""Finds out before a move what the target would refuse.

This module creates the definitions in a scratch virtual host at the target, and sees which of them
fail. That test works whatever the target's version and settings are. So problems show before any
client is disconnected: an exchange type whose plugin is missing, a policy for a removed feature, an
unreachable port, or messages over the size limit.
"""

from __future__ import annotations

import asyncio
import re
import time
from dataclasses import dataclass, field
from typing import Final

import pamqp.commands as spec
import pamqp.frame
import pamqp.header

from ciphermq._common import limits
from ciphermq.errors import MoveError
from ciphermq.proxy.migration import compatibility, definitions
from ciphermq.proxy.migration.amqp_client import AmqpClient, nothing
from ciphermq.proxy.migration.bindings import canonical_arguments, find_types, odd
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.compatibility import Changes
from ciphermq.proxy.migration.definitions import Definitions, Json, is_movable, label
from ciphermq.proxy.migration.message import MovedMessage
from ciphermq.proxy.migration.scratch import NO_QUEUE, scratch

_CONNECTIONS_PER_QUEUE = 3
"""The connections that each broker must allow for moving one queue.

At the target, one connection publishes, and a second one makes room if the queue is full. At the
source, one consumes. At both brokers, a further connection counts messages.
"""
_LATE = 8.0
_POLL_INTERVAL = 0.5
_SMALL = 1 << 20
"""A message size that every broker is assumed to accept, so that it needs no test."""


async def examine(
    vhost: str, source: MoveEnd, target: MoveEnd, missing: Definitions, counts: dict[str, int]
) -> TrialResult:
    """Find out what the target would refuse, before the move begins.

    `missing` holds the definitions that the source has and the target lacks. They are created as a
    test, in a scratch virtual host at the target. The two brokers' limits on message size and
    connections are compared too.

    `counts` has the number of messages in each queue. Raises `TransportError` if the target can't
    be reached over AMQP.
    """
    like = await source.api.ask("GET", "vhosts", vhost) or {}
    alarms = await target.api.alarms()
    queues = await _with_sizes(vhost, source, counts, max_wait=0)
    large = any(size is None or size > _SMALL for size in map(_size, queues))
    found = await try_out(target, vhost, like, missing, large=large and not alarms)
    if alarms:
        found.problems.append(f"{target} accepts no messages now: {', '.join(alarms)}")
    if found.largest is not None:
        await _compare_sizes(vhost, source, target, found, counts)
    await _compare_connections(vhost, source, target, found)
    bindings = odd(list(missing.bindings.values()))
    types = await find_types(vhost, source, target, bindings)
    found.odd += [
        f"binding {label(each)}: the types of its arguments can't be determined"
        for each in bindings
        if canonical_arguments(each) not in types
    ]
    if target.is_from(3, 13) and not source.is_from(3, 13):
        found.odd += [
            f"binding {label(each)}: {target} compares dates in milliseconds, and would not match"
            for each in bindings
            if any(kind == "timestamp" for _, (kind, _) in types.get(canonical_arguments(each), []))
        ]
    return found


async def _with_sizes(
    vhost: str, source: MoveEnd, counts: dict[str, int], *, max_wait: float
) -> list[Json]:
    """Return the non-empty queues with their sizes in bytes. A broker reports sizes some seconds
    late, or never, so wait for them up to `max_wait` seconds.
    """
    deadline = time.monotonic() + max_wait
    while True:
        listed = [each for each in await source.api.queues(vhost) if counts.get(each["name"])]
        if all(_size(each) is not None for each in listed) or time.monotonic() > deadline:
            return listed
        await asyncio.sleep(_POLL_INTERVAL)


def _size(queue: Json) -> int | None:
    return int(queue.get("message_bytes") or 0) if queue.get("messages") else None


async def _compare_sizes(
    vhost: str, source: MoveEnd, target: MoveEnd, found: TrialResult, counts: dict[str, int]
) -> None:
    most = found.largest or 0
    link = await source.link(vhost)
    try:
        if await takes(link, most + 1) is not None:
            # The source also refuses messages above the target's limit. So none of its messages can
            # be too large for the target.
            return
    finally:
        await link.close()
    text = (
        f"{target} takes messages of up to {most:,} bytes (max_message_size), {source} larger ones"
    )
    possible = False
    max_wait = 0 if source.api.stats_disabled else _LATE
    for each in await _with_sizes(vhost, source, counts, max_wait=max_wait):
        size, count = _size(each), int(each.get("messages") or 1)
        possible |= size is None or size > most
        if size is not None and size / count > most:
            found.problems.append(f"queue {each['name']!r} has larger messages: {text}; raise that")
            return
    if possible:
        found.notes.append(
            f"{text}: if there is one, it stays at {source}, and is named at the end"
        )


async def _compare_connections(
    vhost: str, source: MoveEnd, target: MoveEnd, found: TrialResult
) -> None:
    """Add a problem to `found` if a connection limit on either side is too low for the move."""
    listed = [each for each in await source.api.queues(vhost) if is_movable(each)]
    guards = sum(1 for each in listed if each["auto_delete"])
    # Queues that expire when unused must be kept alive at both brokers during the move. That takes
    # a connection for each quorum queue, and one more for all other such queues.
    expiring = [each["type"] for each in listed if definitions.expires_after(each) is not None]
    both = expiring.count("quorum") + (expiring.count("quorum") < len(expiring))
    here = await source.api.limit(vhost)
    for broker, limit, least in (
        (source, here, _CONNECTIONS_PER_QUEUE + guards + both),
        (target, await target.api.limit(vhost), _CONNECTIONS_PER_QUEUE + both),
        (
            target,
            here,
            _CONNECTIONS_PER_QUEUE + both,
        ),  # the source's limit will be copied to the target
    ):
        if limit is not None and limit < least:
            text = (
                f"{broker} allows {limit} connections to the vhost, and a move needs {least}: "
                "raise max-connections until the move is done"
            )
            if text not in found.problems:
                found.problems.append(text)


_DEFAULT_MAX_MESSAGE: Final = 16 * limits.MIB
"""The default maximum message size of RabbitMQ 4. Versions 3.8 to 3.13 accept 128 MiB."""


@dataclass
class TrialResult:
    """The result of creating definitions at the target as a test.

    It says which definitions the target refuses, and what to use instead.
    """

    changes: Changes = field(default_factory=Changes)
    notes: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    refused: list[tuple[str, Json, str]] = field(default_factory=list)
    """The kind, the definition and the reason, for each definition that the target refuses."""
    odd: list[str] = field(default_factory=list)
    """Descriptions of bindings that might not match the same messages at the target."""
    largest: int | None = None
    """The target's maximum message size in bytes, or None if it is unknown or was not probed."""


async def try_out(
    target: MoveEnd, vhost: str, like: Json, missing: Definitions, *, large: bool
) -> TrialResult:
    """Test the `missing` definitions in a scratch virtual host at the target.

    Of the queues with the same settings, only one is created. The same goes for exchanges with the
    same type and argument names. With `large`, also find the target's maximum message size. Raises
    `TransportError` if the target can't be reached over AMQP.
    """
    found = TrialResult()
    async with scratch(target, vhost, like) as name:
        link = await target.link(name)
        try:
            if large:
                found.largest = await takes(link, _DEFAULT_MAX_MESSAGE + 1)
        finally:
            await link.close()
        for alike in compatibility.shapes(missing.exchanges.values(), _exchange_shape).values():
            body = _body(alike[0], "type", "durable", "auto_delete", "internal", "arguments")
            if why := await _refusal(target, "exchanges", name, alike[0]["name"], body=body):
                found.refused += [("exchange", each, why) for each in alike]
        for alike in compatibility.shapes(missing.queues.values(), _queue_shape).values():
            await _try_queues(target, name, alike, found)
        for policy in missing.policies.values():
            await _try_policy(target, name, policy, found)
        for each in missing.parameters.values():
            if each["component"] == "operator_policy":
                where = ("operator-policies", name, each["name"])
                if why := await _refusal(target, *where, body=each["value"]):
                    found.refused.append(("parameter", each, why))
    return found


async def _try_queues(target: MoveEnd, vhost: str, alike: list[Json], found: TrialResult) -> None:
    """Try to create one of these queues at the target, and record the result for all of them. They
    differ only in their names.
    """
    where = ("queues", vhost, alike[0]["name"])
    names = ("durable", "auto_delete", "arguments")
    why = await _refusal(target, *where, body=_body(alike[0], *names))
    if not why:
        return
    equal = compatibility.equal_queue(alike[0])
    if equal != alike[0] and not await _refusal(target, *where, body=_body(equal, *names)):
        gone = ", ".join(sorted(alike[0]["arguments"].keys() - equal["arguments"].keys()))
        found.notes.append(
            f"{_few(alike)}: made without {gone}, which the target refuses; applications that "
            "declare it must leave that out, too"
        )
        for each in alike:
            found.changes.note("queues", each, compatibility.equal_queue(each))
        return
    found.refused += [("queue", each, why) for each in alike]


async def _try_policy(target: MoveEnd, vhost: str, policy: Json, found: TrialResult) -> None:
    names = ("pattern", "definition", "priority", "apply-to")
    where = ("policies", vhost, policy["name"])
    why = await _refusal(target, *where, body=_body(policy, *names))
    if not why:
        return
    equal = compatibility.equal_policy(policy)
    if equal == policy or (
        equal is not None and await _refusal(target, *where, body=_body(equal, *names))
    ):
        found.refused.append(("policy", policy, why))
        return
    gone = policy["definition"].keys() - (equal["definition"].keys() if equal else set())
    found.notes.append(
        f"policy {policy['name']!r}: made without {', '.join(sorted(gone))}, which the target "
        "refuses"
    )
    found.changes.note("policies", policy, equal)


async def _refusal(broker: MoveEnd, *path: str, body: object) -> str:
    """Send a PUT request, and return the API's reason for refusing it, or "" if it succeeds."""
    try:
        await broker.api.ask("PUT", *path, body=body)
    except MoveError as error:
        reason = str(error).partition(": ")[2] or str(error)
        return reason.partition("\n")[0]
    return ""


def _body(thing: Json, *names: str) -> Json:
    return {name: thing[name] for name in names if name in thing}


def _exchange_shape(exchange: Json) -> object:
    return exchange["type"], sorted(exchange.get("arguments") or {})


def _queue_shape(queue: Json) -> object:
    arguments = queue.get("arguments") or {}
    return queue["durable"], queue["auto_delete"], sorted(arguments.items(), key=repr)


def _few(things: list[Json]) -> str:
    names = [str(each["name"]) for each in things[:3]]
    more = f" and {len(things) - 3} more" if len(things) > 3 else ""
    return f"queue {', '.join(names)}{more}"


# --- message size --------------------------------------------------------------------------------


async def takes(link: AmqpClient, size: int) -> int | None:
    """Test whether the broker accepts a message of `size` bytes, by publishing an unroutable one.

    Return None if the broker accepts the message. Otherwise return the broker's size limit in
    bytes, or 0 if the broker's error doesn't state the limit.
    """
    await link.call(spec.Confirm.Select(), spec.Confirm.SelectOk)
    link.on_confirm = nothing
    header = pamqp.header.ContentHeader(body_size=size, properties=spec.Basic.Properties())
    first = pamqp.frame.marshal(header, 1)
    capacity = link.frame_max - 8
    frames = [first]
    for left in range(size, 0, -capacity):
        part = min(left, capacity)
        frames.append(b"\x03\x00\x01" + part.to_bytes(4, "big") + bytes(part) + b"\xce")
    message = MovedMessage(0, b"", b"", first[7:-1], b"".join(frames))
    link.publish(b"", NO_QUEUE, message, mandatory=False)
    try:
        # Make a round trip on the channel. Its answer shows that the broker has handled the message
        # without closing the channel.
        await link.call(spec.Basic.Qos(prefetch_count=1), spec.Basic.QosOk)
    except MoveError as error:
        said = re.search(r"max size (\d+)", str(error))
        return int(said[1]) if said else 0
    return None
