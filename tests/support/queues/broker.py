"""A real broker inside the test's own event loop: journal, catalog, TLS and all.

::

    async with running_broker(deployment) as broker:
        async with connect(broker.url, identity=deployment.load("alice")) as client: ...

`stop` shuts it down cleanly. `crash` looks like a SIGKILL to its clients. `start` brings it back on
the same port, with the data on its disk.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

from ciphermq._common import limits
from ciphermq.errors import ConnectionLost
from ciphermq.server.broker import BrokerLimits
from ciphermq.server.catalog import AtRestKey, SqliteCatalog
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.server import Server
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import free_port
from ciphermq.transport import address
from ciphermq.transport.options import LinkOptions
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT


class Broker:
    """A broker that can be stopped, crashed and started again."""

    def __init__(
        self,
        deployment: Deployment,
        options: LinkOptions | None = None,
        sections: Mapping[str, Mapping[str, Any]] | None = None,
        *,
        zmq: bool = False,
        rereads: bool = False,
    ) -> None:
        """`sections` overrides the deployment's settings, by section. With `zmq`, the broker also
        listens over ZeroMQ. With `rereads`, it reloads the access rules whenever the deployment's
        file changes."""
        self.config = deployment.config if rereads else None
        self.takes_crls = False
        """Whether clients may send it a newer CRL. Takes effect at the next `start`."""
        self.clock_ahead_ms = 0
        """The error of its clock. Takes effect at the next `start`."""
        settings = load_server_settings(deployment.config)
        server = settings.server.model_copy(
            update={
                "address": ("127.0.0.1", free_port()),
                "zmq_address": ("127.0.0.1", free_port()) if zmq else None,
                "drain_seconds": 0.2,
            }
        )
        changed = {
            name: getattr(settings, name).model_copy(update=dict(values))
            for name, values in {"http": {"address": None}, **(sections or {})}.items()
        }
        self.settings = settings.model_copy(update={"server": server, **changed})
        self.options = options
        self.server: Server
        self.engine: EmbeddedEngine
        self.catalog: SqliteCatalog

    @property
    def url(self) -> str:
        """The URL for clients."""
        return f"cmq://{address.format_address(self.settings.server.address)}"

    @property
    def zmq_url(self) -> str:
        """The URL for clients that use ZeroMQ."""
        return f"zmq+tls://{address.format_address(self.settings.server.zmq_address)}"

    @property
    def port(self) -> int:
        """Where it listens."""
        return self.settings.server.address[1]

    async def start(self) -> None:
        """Start serving, with the data that is on the disk."""
        storage = self.settings.storage
        storage.directory.mkdir(parents=True, exist_ok=True)
        key = AtRestKey.load(storage.at_rest_key_path)
        bounds = BrokerLimits(max_payload=int(self.settings.limits.max_payload_mb * limits.MIB))
        self._loop = asyncio.get_running_loop()
        self._make_storage(key, bounds)
        self.server = Server(
            self.settings,
            self.engine,
            self.catalog,
            options=self.options,
            now_ms=lambda: time.time_ns() // 1_000_000 + self.clock_ahead_ms,
            config=self.config,
            takes_crls=self.takes_crls,
        )
        await self.server.start()

    def _make_storage(self, key: AtRestKey, bounds: BrokerLimits) -> None:
        """Set `engine` and `catalog`."""
        storage = self.settings.storage
        store = StoreOptions(reserve=int(storage.reserve_mb * limits.MIB))
        options = EmbeddedOptions(broker=bounds, store=store)
        self.engine = EmbeddedEngine(storage.journal_directory, options=options)
        self.catalog = SqliteCatalog(storage.catalog_path, key)

    async def stop(self) -> None:
        """Stop gracefully. Idempotent."""
        await self.server.stop()

    async def crash(self) -> None:
        """Abort every connection, then stop."""
        self.cut()
        await self.server.stop()

    def counter(self, name: str) -> int:
        """Return one of the counters of client activity since the broker's start."""
        return self.server.context.counters[name]

    async def restart(self) -> None:
        """`stop` and `start`."""
        await self.stop()
        await self.start()

    def queue(self, name: str) -> tuple[int, int]:
        """Return how many of a queue's messages are ready, and how many are unacked."""
        info = self.engine.queue(name)
        return (info.messages_ready, info.messages_unacked) if info is not None else (-1, -1)

    async def holds(self, name: str, ready: int, unacked: int) -> None:
        """Assert that a queue contains this many messages now."""
        assert self.queue(name) == (ready, unacked), f"{name!r} has {self.queue(name)}"

    async def reaches(self, name: str, ready: int, unacked: int) -> None:
        """Wait until a queue contains this many messages."""
        await self.until(lambda _: self.queue(name) == (ready, unacked))

    async def payloads(self) -> list[str]:
        """The names of the large payloads whose chunks it stores."""
        return [name for name in self.engine.queue_names() if "/payload-" in name]

    async def until_payloads(self, count: int) -> None:
        """Wait until the broker stores the chunks of this many large payloads."""
        async with asyncio.timeout(TIMEOUT):
            while len(await self.payloads()) != count:
                await asyncio.sleep(0.01)

    def stored(self) -> bytes:
        """Return the contents of the files in which the broker stores messages."""
        files = self.settings.storage.directory.rglob("*")
        return b"".join(path.read_bytes() for path in files if path.is_file())

    def differs(self, row: str) -> bool:
        """Whether this row of "What differs from one broker", in the cluster's page, applies."""
        return False

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` in the broker's event loop, from another thread."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    @property
    def consumers(self) -> int:
        """Count the consumers of all queues."""
        for _ in range(10):
            with suppress(RuntimeError):  # asked from another thread, while a queue was made
                return int(self.engine.stats()["consumers"])
        raise AssertionError("the broker's statistics can't be read")

    async def until(self, condition: Callable[[Broker], bool], seconds: float = TIMEOUT) -> None:
        """Wait until `condition` is true for the broker. Fail the test on a timeout."""
        deadline = asyncio.get_running_loop().time() + seconds
        while not condition(self):
            assert asyncio.get_running_loop().time() < deadline, "the condition never held"
            await asyncio.sleep(0.01)

    def cut(self) -> None:
        """Break every connection now. The broker keeps running."""
        for channel in self.server.acceptor.established:
            channel.abort(ConnectionLost("the test cut it"))


@asynccontextmanager
async def running_broker(
    deployment: Deployment,
    options: LinkOptions | None = None,
    *,
    zmq: bool = False,
    rereads: bool = False,
    on: Callable[..., Broker] = Broker,
    **sections: Mapping[str, Any],
) -> AsyncIterator[Broker]:
    """Run a broker until the block ends. `on` is the fixture `engine` of `engines.py`."""
    broker = on(deployment, options, sections, zmq=zmq, rereads=rereads)
    await broker.start()
    try:
        yield broker
    finally:
        await broker.stop()
