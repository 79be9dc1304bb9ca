"""Inspects a cluster: whether it can take over a journal's queues, and what it still contains."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import asynccontextmanager
from typing import Final

from aiormq.exceptions import ChannelAccessRefused

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    close_channel,
)
from ciphermq.cluster.engine.declarations import Declarations
from ciphermq.cluster.engine.names import check_declaration, check_pattern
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
    """Raise an error that names what is wrong.

    That is `ClusterError` or `CatalogError` if RabbitMQ or PostgreSQL doesn't let this server in or
    RabbitMQ denies it a permission. It is `PreconditionFailed` for what is in the cluster already
    with other settings, and for leftovers of a move back that are in the way.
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
    """Raise `ClusterError` unless the user may configure, write and read whatever the name.

    AMQP can't ask for permissions, so this uses them on queues that end with the connection.
    RabbitMQ names one, as it does a server's queue for notices. The other stands for any client's.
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
    """Raise `PreconditionFailed` for leftovers that can't be used again as they are.

    Only an operator can see whether they are empty, so nothing here deletes them.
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
                # Its chunks would go with that message, though other queues here may need them.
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
    """Return whether a cluster has queues that could leave it.

    Leftovers count even if they seem empty: only reading a queue shows for sure that it is.

    Raises `PreconditionFailed` if several servers use it, and `ClusterError` or `CatalogError` if
    RabbitMQ or PostgreSQL doesn't let this server in.
    """
    async with _cluster(options, database) as cluster:
        await cluster.start()
        if (servers := await cluster.servers()) > 1:
            raise PreconditionFailed(
                f"{servers} servers use the cluster: stop all but this machine's, or they would "
                "take messages that are to move"
            )
        await cluster.forget_removed()
        return bool((await cluster.declared()).queues)


async def count_batches(options: ClusterOptions, database: DatabaseSection) -> int:
    """Return how many batches wait in the cluster, about; 0 if it can't be asked."""
    try:
        async with _cluster(options, database) as cluster:
            shared = await cluster.start()
            names = [*OWN_QUEUES, *(spec.name for spec in shared.queues)]
            return sum((await cluster.batches(names)).values())
    except (ClusterError, CatalogError, Refused):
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
    """Return what the checks refuse; raise any other error."""
    problems = []
    for outcome in await asyncio.gather(*checks, return_exceptions=True):
        if isinstance(outcome, Refused):
            problems.append(str(outcome))
        elif outcome is not None:
            raise outcome
    return problems
