"""`support.queues.broker.Broker` with the cluster engine: a real RabbitMQ and a real PostgreSQL."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from ciphermq.cluster.catalog.payloads import PayloadState
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions, RabbitEngine
from ciphermq.cluster.engine.messages import HEADER, BatchState
from ciphermq.protocol import bitmap
from ciphermq.server.broker import BrokerLimits
from ciphermq.server.catalog import AtRestKey
from ciphermq.server.catalog.postgres import PostgresCatalog
from ciphermq.server.settings import DatabaseSection
from support.queues.broker import Broker
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import PASSWORD, USER, Postgres
from support.waiting import TIMEOUT

DATABASE = "postgres"

# The number of a quorum queue's unacked batches, and the header of each waiting one, in hex. Unlike
# a consumer or `peek`, this neither reorders batches nor marks them as redelivered. The result is
# `changing` if the queue's log has grown meanwhile.
_INSPECT = """
try
    {{ok, Queue}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<{queue}>>)),
    Ask = fun(Query) -> ra:local_query(amqqueue:get_pid(Queue), Query) end,
    {{ok, {{Index, Unacked}}, _}} = Ask(fun rabbit_fifo:query_messages_checked_out/1),
    {{ok, {{Index, {{Ready, _}}}}, _}} = Ask(fun rabbit_fifo:query_stat/1),
    Headers = [
        begin
            {{ok, Fields}} = rabbit_quorum_queue:peek(Position, Queue),
            {{_, Header}} = lists:keyfind(<<"header.{header}">>, 1, Fields),
            [" ", binary:encode_hex(Header)]
        end
        || Position <- lists:seq(1, Ready)
    ],
    {{ok, {{Index, _}}, _}} = Ask(fun rabbit_fifo:query_stat/1),
    binary_to_list(iolist_to_binary([integer_to_list(Unacked), Headers]))
catch
    error:Reason -> {{changing, Reason}}
end"""
_PAUSE = 0.05


class ClusterBroker(Broker):
    """One server of a cluster."""

    def __init__(self, vhost: Vhost, postgres: Postgres, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.vhost = vhost
        self.postgres = postgres

    def _make_storage(self, key: AtRestKey, bounds: BrokerLimits) -> None:
        node = self.vhost.node
        login = {"user": USER, "password": PASSWORD, "dbname": DATABASE, "tls": "off"}
        database = {"host": "127.0.0.1", "port": self.postgres.port, **login}
        options = ClusterOptions(
            nodes=(("127.0.0.1", node.port),),
            vhost=self.vhost.name,
            user=node.user,
            password=node.password,
        )
        section = DatabaseSection.model_validate(database)
        self.catalog = PostgresCatalog(section, key, aes_key=bytes(32))
        self.engine = RabbitEngine(options, PostgresTopology(self.catalog.pool), limits=bounds)

    def stored(self) -> bytes:
        """The server's files, and the node's write-ahead log of all quorum queues."""
        found = [super().stored()]
        for path in Path(self.vhost.node.directory).rglob("*.wal"):
            with suppress(FileNotFoundError):
                found.append(path.read_bytes())
        return b"".join(found)

    def differs(self, row: str) -> bool:
        return True

    async def payloads(self) -> list[str]:
        query = (
            "SELECT payload FROM ciphermq_pieces UNION SELECT name FROM ciphermq_payloads "
            f"WHERE state < {PayloadState.ENDED:d}"
        )
        return [row[0] for row in await self.catalog.pool.ask(lambda db: db.fetch(query))]

    def queue(self, name: str) -> tuple[int, int]:
        raise AssertionError("a cluster's own counts are seconds old: use `holds` or `reaches`")

    async def holds(self, name: str, ready: int, unacked: int) -> None:
        """Wait for these counts: a server answers an ack before RabbitMQ has it."""
        await self.reaches(name, ready, unacked)

    async def reaches(self, name: str, ready: int, unacked: int) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TIMEOUT
        while (found := self._count(name)) != (ready, unacked):
            assert loop.time() < deadline, f"{name!r} has {found}"
            await asyncio.sleep(_PAUSE)

    def _count(self, name: str) -> tuple[int, int] | str:
        """Count a queue's ready and unacked messages exactly, or return why that fails now.

        This blocks the server's event loop, so that the server's state can't change meanwhile.
        """
        if name not in self.engine.queue_names():
            return -1, -1
        here = [reader.queue.info for reader in self.engine._readers.of(name)]
        queue = ",".join(map(str, name.encode()))
        answer = self.vhost.node.evaluate(
            _INSPECT.format(vhost=self.vhost.name, queue=queue, header=HEADER)
        )
        if not re.fullmatch(r'"[0-9A-F ]+"', answer):
            return answer
        delivered, *headers = answer.strip('"').split()
        if int(delivered) != sum(each.batches for each in here):
            return "batches or acks in flight between RabbitMQ and the server"
        waiting = [msgspec.json.decode(bytes.fromhex(each), type=BatchState) for each in headers]
        return (
            sum(each.messages_ready for each in here)
            + sum(bitmap.decode(each.live, each.messages).bit_count() for each in waiting),
            sum(each.messages_unacked for each in here),
        )
