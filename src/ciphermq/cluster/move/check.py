"""Inspects a cluster: whether it can take over a journal's queues, and what it still contains."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import asynccontextmanager
from typing import Final

from aiormq.exceptions import ChannelAccessRefused

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine.declarations import Declarations
from ciphermq.cluster.engine.names import check_declaration, check_pattern
from ciphermq.cluster.engine.nodes.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    close_channel,
)
from ciphermq.cluster.engine.topology import check_adopted
from ciphermq.cluster.move.contents import JournalContents
from ciphermq.cluster.move.outgoing import OWN_QUEUES, ClusterQueues
from ciphermq.cluster.move.rabbitmqctl import delete_command, list_command
from ciphermq.errors import CatalogError, ClusterError, PreconditionFailed, Refused
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.catalog.postgres_pool import PostgresPool
from ciphermq.server.settings import DatabaseSection

_CONCURRENCY: Final = 16
_MAX_NAMED: Final = 10


async def check_cluster(
    options: ClusterOptions, database: DatabaseSection, contents: JournalContents
) -> None:
    """Check that the cluster can take over the journal's `contents`, and raise an error if not.

    Raises `ClusterError` or `CatalogError` if RabbitMQ or PostgreSQL refuses the login, or if
    RabbitMQ denies a permission. Raises `PreconditionFailed` if a queue or exchange already exists
    with other settings, or if queues that an earlier move back to the journal has left in RabbitMQ
    can't be reused.
    """
    connection = ClusterConnection(options, "check before a move")
    pool = PostgresPool(database)
    try:
        await connection.open()
        await _check_permissions(connection)
        await _check_leftovers(options, database, contents)
        await pool.start()
        topology = PostgresTopology(pool)
        await topology.start()
        shared = await topology.read()
        existing: list[QueueSpec | ExchangeSpec] = [*shared.queues, *shared.exchanges]
        there = {(type(spec), spec.name): spec for spec in existing}
        wanted: list[QueueSpec | ExchangeSpec] = [*contents.queues, *contents.exchanges]
        declarations, slots = Declarations(connection), asyncio.Semaphore(_CONCURRENCY)

        async def check(spec: QueueSpec | ExchangeSpec) -> None:
            async with slots:
                check_declaration(spec)
                check_adopted(spec, there.get((type(spec), spec.name)))
                await declarations.check(spec)

        exchanges = {spec.name: spec for spec in contents.exchanges}

        async def check_binding(binding: Binding) -> None:
            check_pattern(binding, exchanges[binding.exchange])

        problems = await _refusals([*map(check, wanted), *map(check_binding, contents.bindings)])
    finally:
        await connection.close()
        await pool.stop()
    if problems:
        raise PreconditionFailed(_listed(problems))


async def _check_permissions(connection: ClusterConnection) -> None:
    """Raise `ClusterError` unless the user may configure, write and read queues of any name.

    AMQP can't query permissions, so this function tries them out on two temporary queues. RabbitMQ
    generates the name of the first, as it does for the queue on which each server receives notices.
    The second has a random name, to stand for a queue that a client might declare.
    """
    channel = await connection.channel()
    try:
        for wanted in "", secrets.token_hex(16):
            name = (await channel.queue_declare(wanted, exclusive=True)).queue or ""
            await channel.queue_bind(name, "amq.direct", name)  # needs "write" for the queue
            await channel.basic_get(name)
    except ChannelAccessRefused as error:
        raise connection.lacks_permission(error) from error
    except FAILURES as error:
        raise ClusterError(f"RabbitMQ can't be asked for permissions: {error}") from error
    finally:
        await close_channel(channel)


async def _check_leftovers(
    options: ClusterOptions, database: DatabaseSection, contents: JournalContents
) -> None:
    """Raise `PreconditionFailed` if queues that an earlier move left behind are in the way.

    A move from RabbitMQ back to the journal leaves the emptied queues in RabbitMQ. A new move to
    the cluster reuses such a queue if it still matches the journal's queue. A queue that can't be
    reused is not deleted here, because only an operator can see whether it is really empty.
    """
    here = {spec.name: spec for spec in contents.queues}
    problems = []
    async with _cluster(options, database) as cluster:
        shared = await cluster.start()
        await cluster.forget_removed()
        leftovers = await cluster.leftovers()
        for spec in sorted(shared.queues, key=lambda spec: spec.name):
            if spec.name not in leftovers:
                continue
            if spec.name not in here:
                problems.append(f"{spec.name!r} was deleted here")
            elif here[spec.name] != spec:
                problems.append(f"{spec.name!r} has another owner or other settings here")
            elif await cluster.payloads.has_manifest(spec.name):
                # The RabbitMQ queue still holds the manifest of a large payload. Acking that old
                # manifest would delete the payload's chunks, although queues in the journal may
                # still need them.
                problems.append(f"{spec.name!r} still has a large payload there")
    if problems:
        raise PreconditionFailed(
            f"queues that the move back has left in RabbitMQ are in the way: {_listed(problems)}. "
            f"If `{list_command(options.vhost)}` shows no messages, remove these queues with "
            f"`{delete_command(options.vhost)}`, and run this command again. If it shows some, "
            'bring them here first: run this command with engine.kind = "embedded"'
        )


def _listed(problems: list[str]) -> str:
    more = len(problems) - _MAX_NAMED
    return "; ".join(problems[:_MAX_NAMED]) + (f"; and {more} more" if more > 0 else "")


async def check_alone(options: ClusterOptions, database: DatabaseSection) -> bool:
    """Check that no other server uses the cluster, and return whether it has queues to move.

    An earlier move to the journal may have left emptied queues in RabbitMQ. They count as queues to
    move, because only reading a queue shows for certain that it is empty.

    Raises `PreconditionFailed` if several servers use the cluster, and `ClusterError` or
    `CatalogError` if RabbitMQ or PostgreSQL doesn't let this server in.
    """
    async with _cluster(options, database) as cluster:
        await cluster.start()
        if await cluster.servers() > 1 and (servers := await cluster.live_servers()) > 1:
            raise PreconditionFailed(
                f"{servers} servers use the cluster: stop all but this machine's, or they would "
                "take messages that are to move"
            )
        await cluster.forget_removed()
        return bool((await cluster.declared()).queues)


async def count_batches(options: ClusterOptions, database: DatabaseSection) -> int:
    """Return roughly how many batches wait in the cluster, or 0 if it can't be reached."""
    try:
        async with _cluster(options, database) as cluster:
            shared = await cluster.start()
            names = [*OWN_QUEUES, *(spec.name for spec in shared.queues)]
            return sum((await cluster.batches(names)).values())
    except ClusterError, CatalogError, Refused:
        return 0


@asynccontextmanager
async def _cluster(
    options: ClusterOptions, database: DatabaseSection
) -> AsyncIterator[ClusterQueues]:
    pool = PostgresPool(database)
    cluster = ClusterQueues(options, PostgresTopology(pool))
    try:
        await pool.start()
        yield cluster
    finally:
        await cluster.stop()
        await pool.stop()


async def _refusals(checks: Iterable[Awaitable[None]]) -> list[str]:
    """Await the checks, and return the message of each `Refused`. Raise any other error."""
    problems = []
    for outcome in await asyncio.gather(*checks, return_exceptions=True):
        if isinstance(outcome, Refused):
            problems.append(str(outcome))
        elif outcome is not None:
            raise outcome
    return problems
