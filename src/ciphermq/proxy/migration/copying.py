"""Copies a virtual host's definitions, users and permissions between brokers."""

from __future__ import annotations

from ciphermq.errors import MoveError
from ciphermq.proxy.migration.bindings import bind, canonical_arguments, find_types, odd
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.compatibility import Changes, fit
from ciphermq.proxy.migration.definitions import (
    Definitions,
    compare,
    is_quorum,
    is_stream,
    with_type,
)
from ciphermq.proxy.migration.plan import missing_users

_USER_PARTS = ("password_hash", "hashing_algorithm", "tags")


async def copy_vhost(
    vhost: str, source: MoveEnd, target: MoveEnd, changes: Changes, *, prune: bool, granted: bool
) -> bool:
    """Copy the vhost with its users, permissions and definitions to the target. Return whether any
    quorum queue was created.

    `granted` says that the move has granted its user permissions at the source. These permissions
    are temporary, so they are not copied, and neither is that user.

    Raises MoveError when a definition conflicts with the target's, or the target refuses it.
    """
    wanted = await source.definitions(vhost)
    if wanted is None:
        raise MoveError(f"There is no vhost {vhost!r} at {source}")
    there = await target.definitions(vhost)
    like = await source.api.ask("GET", "vhosts", vhost) or {}
    if there is None or await target.api.other_queue_type(vhost, like):
        await target.api.make_vhost(vhost, like)
    # An older RabbitMQ can't change an existing vhost's default queue type. So if the target's
    # default still differs from the source's, each queue's definition must name its type.
    say_type = await target.api.other_queue_type(vhost, like)
    there = there or Definitions()
    difference = compare(fit(wanted, changes), there)
    if difference.conflicts:
        raise MoveError("; ".join(difference.conflicts))
    await _copy_users(vhost, source, target, skip=source.side.user if granted else None)
    if prune:
        await _delete(vhost, target, difference.extra)
    missing = difference.missing
    types = await find_types(vhost, source, target, odd(list(missing.bindings.values())))
    typed = {
        key: each for key, each in missing.bindings.items() if canonical_arguments(each) in types
    }
    for key in typed:
        del missing.bindings[key]
    if say_type:
        missing.queues = {name: with_type(each) for name, each in missing.queues.items()}
    if len(missing):
        await target.api.ask("POST", "definitions", vhost, body=missing.exported())
    await bind(vhost, target, list(typed.values()), types)
    return any(is_quorum(each) for each in missing.queues.values())


async def restore_queues(vhost: str, source: MoveEnd, target: MoveEnd) -> None:
    """Recreate at `target` the queues that `source` has, but that have vanished from `target`.

    A queue can vanish when its broker restarts, or when its last consumer ends.
    """
    wanted = await source.definitions(vhost)
    if wanted is not None:
        await restore(vhost, wanted, target)


async def restore(vhost: str, wanted: Definitions, broker: MoveEnd) -> None:
    """Create the queues in `wanted` that `broker` lacks, with their bindings and any missing source
    exchanges."""
    there = await broker.definitions(vhost)
    if there is None:
        return
    missing = compare(wanted, there).missing
    queues = {name: each for name, each in missing.queues.items() if name not in there.queues}
    bindings = {
        key: each for key, each in missing.bindings.items() if each["destination"] in queues
    }
    bound = {each["source"] for each in bindings.values()}
    exchanges = {name: each for name, each in missing.exchanges.items() if name in bound}
    if queues:
        found = Definitions(exchanges=exchanges, queues=queues, bindings=bindings)
        await broker.api.ask("POST", "definitions", vhost, body=found.exported())


async def _copy_users(vhost: str, source: MoveEnd, target: MoveEnd, *, skip: str | None) -> None:
    for user in await missing_users(vhost, source, target):
        if user == skip:
            continue
        known = await source.api.ask("GET", "users", user)
        body = {name: known[name] for name in _USER_PARTS}
        if isinstance(body["tags"], list):
            body["tags"] = ",".join(body["tags"])  # RabbitMQ before 3.9 takes a string
        await target.api.ask("PUT", "users", user, body=body)
    there = await target.api.permissions(vhost)
    for user, rights in (await source.api.permissions(vhost)).items():
        if there.get(user) != rights and user not in {target.side.user, skip}:
            await target.api.permit(vhost, user, rights)
    topics = await target.api.topic_permissions(vhost)
    for each in await source.api.topic_permissions(vhost):
        if each not in topics:
            user = each["user"]
            await target.api.ask("PUT", "topic-permissions", vhost, user, body=each)


async def _delete(vhost: str, target: MoveEnd, extra: Definitions) -> None:
    """Delete the `extra` definitions, which only the target has.

    A queue is deleted only if it is empty and has no consumers. A stream need not be empty, because
    it keeps the messages that were read.
    """
    api = target.api
    for binding in extra.bindings.values():
        kind = "q" if binding["destination_type"] == "queue" else "e"
        where = ("bindings", vhost, "e", binding["source"], kind, binding["destination"])
        for each in await api.ask("GET", *where) or []:
            same = ("routing_key", "arguments")
            if all(each[name] == binding[name] for name in same):
                await api.ask("DELETE", *where, each["properties_key"])
    for name, queue in extra.queues.items():
        checked = is_quorum(queue) or is_stream(queue)
        if checked:
            await _check_unused(vhost, target, str(name), counted=not is_stream(queue))
        await api.delete_queue(vhost, str(name), checked=checked)
    for name in extra.exchanges:
        await api.ask("DELETE", "exchanges", vhost, str(name))
    for name in extra.policies:
        await api.ask("DELETE", "policies", vhost, str(name))
    for parameter in extra.parameters.values():
        component, name = parameter["component"], parameter["name"]
        await api.ask("DELETE", "parameters", component, vhost, name)


async def _check_unused(vhost: str, target: MoveEnd, queue: str, *, counted: bool) -> None:
    link = await target.link(vhost)
    try:
        messages, consumers = await link.messages(queue)
    finally:
        await link.close()
    if consumers or (messages and counted):
        raise MoveError(
            f"queue {queue!r} at {target} has {messages:,} messages and {consumers} consumers: it "
            "is not deleted"
        )
