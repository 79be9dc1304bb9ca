"""The running shop: broker, database, the example's three services, and customers."""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import httpx
from prometheus_client.parser import text_string_to_metric_families

import ciphermq
from ciphermq.testing.processes import free_port
from drill import ledger
from drill.clocks import HOUR, TICK
from drill.database import query, running_database
from drill.machines import SERVICES, SUBSCRIPTION, CommandFailed, Site
from drill.nodes import Nodes
from drill.units import Unit
from drill.waiting import until
from support.sql.failover import Pair
from support.sql.postgres import PASSWORD, USER

SECRET: Final = "confidential-teapot"
"""Every message of the shop contains this text."""

_TIMER: Final = "ciphermq ca renew --passphrase-file ca.passphrase"
_ORDER_INTERVAL: Final = 1.5
_BOOKINGS_AN_ORDER: Final = 20
_COMMAND_ATTEMPTS: Final = 8


class Shop:
    """What events act on, and what the checks examine."""

    def __init__(
        self, site: Site, database: Pair, http: httpx.AsyncClient, nodes: Nodes | None
    ) -> None:
        self.site, self.clocks, self.database, self.nodes = site, site.clocks, database, nodes
        self.units: dict[str, list[Unit]] = defaultdict(list)
        """The processes of `broker` and of each service."""
        self.confirmed: set[int] = set()
        """The orders for which a customer has got an answer."""
        self.booked = Counter[int]()
        """How many bookings of each account have got an answer."""
        self.lost_rows: dict[str, Counter[int]] = defaultdict(Counter)
        """The orders whose rows, with their messages, a restore has taken from each service."""
        self.events: list[str] = []
        """The names of this round's events."""
        self._is_open = False
        self.expected: set[str] = set()
        """The reasons for which messages may fail, according to the docs of this round's events."""
        self.locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """For what two events can't do at once, such as two restarts of the database."""
        self._http = http
        self._random = Random(0)
        self._numbers = count(1)
        self._ports = site.ports[: 2 if nodes else 1]
        self._deployed: list[Unit] = []

    @property
    def all_units(self) -> list[Unit]:
        """The processes of the broker and of all services."""
        return [unit for units in self.units.values() for unit in units]

    def queues(self, service: str) -> tuple[str, ...]:
        """The queues that a service consumes."""
        if service == "billing" and self.site.variant.keys:
            return service, *ledger.QUEUES
        return (service, SUBSCRIPTION) if service == "shipping" else (service,)

    @property
    def exits(self) -> dict[str, int]:
        """How often each process has ended with no event telling it to, or with an error."""
        return {unit.name: unit.exits for unit in self._deployed if unit.exits}

    def deploy(self, service: str) -> Unit:
        """Add a replica of a service."""
        port = free_port()
        command = f"ciphermq run {service}:service --http 127.0.0.1:{port}"
        if service == "shop":
            command = f"python -m uvicorn shop:app --port {port} --no-access-log"
        variables = {
            "PYTHONPATH": "code",
            "DATABASE_URL": self.database.url(service),
            "CIPHERMQ_URL": "cmq://" + ",".join(f"localhost:{each}" for each in self._ports),
            "CIPHERMQ_IDENTITY": f"{service}/identity",
            "CIPHERMQ_STATE_HOME": f"{service}/state",
        }
        return self._add(service, command, port, variables)

    def _deploy_brokers(self) -> None:
        shared = {}
        if self.nodes:
            servers = self.database.primary, self.database.standby
            shared = self.nodes.new_virtual_host() | {
                "CIPHERMQ_DATABASE__HOST": ",".join(f"127.0.0.1:{each.port}" for each in servers),
                "CIPHERMQ_DATABASE__USER": USER,
                "CIPHERMQ_DATABASE__PASSWORD": PASSWORD,
                "CIPHERMQ_DATABASE__DBNAME": "postgres",
            }
        for number, port in enumerate(self._ports):
            variables = shared | {"CIPHERMQ_HTTP__ADDRESS": f"127.0.0.1:{(http := free_port())}"}
            if self.nodes:
                variables["CIPHERMQ_ENGINE__ADDRESSES"] = self.nodes.links[number].addresses
                variables["CIPHERMQ_SERVER__ADDRESS"] = f"127.0.0.1:{port}"
                variables["CIPHERMQ_STORAGE__DIRECTORY"] = f"{self.site.root}/broker/data-{port}"
            self._add("broker", "ciphermq server --config server/config.toml", http, variables)

    def _add(self, machine: str, command: str, port: int, variables: dict[str, str]) -> Unit:
        name = f"{machine}-{next(self._numbers)}"
        launch = partial(
            self.site.start, shlex.split(command), machine=machine, log=name, environment=variables
        )
        unit = Unit(name, f"127.0.0.1:{port}", launch, self._http)
        self.units[machine].append(unit)
        self._deployed.append(unit)
        return unit

    @contextmanager
    def held(self, *units: Unit) -> Iterator[None]:
        """Keep the supervisor from starting these processes."""
        for unit in units:
            unit.holds += 1
        yield
        for unit in units:
            unit.holds -= 1

    @contextmanager
    def frozen(self, *units: Unit) -> Iterator[None]:
        """Stop these processes with SIGSTOP."""
        for unit in units:
            unit.send(signal.SIGSTOP)
        try:
            yield
        finally:
            for unit in units:
                unit.send(signal.SIGCONT)

    async def query(self, service: str, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement, which may be repeated, in a service's database."""
        return await query(self.database, service, statement)

    async def operate(self, command: str) -> str:
        """Run a command. Repeat it if it fails, since another event may have the broker down."""
        for attempt in range(1, _COMMAND_ATTEMPTS):
            with suppress(CommandFailed):
                return await self.site.do(command)
            await asyncio.sleep(2 * attempt)
        return await self.site.do(command)

    async def next_hour(self) -> None:
        """Run the CA's timer, and skip to the clients' next hourly check."""
        async with self.locks["operator"]:
            await self.operate(_TIMER)
            self.clocks.skip(HOUR)

    async def metric(self, machine: str, name: str, **labels: str) -> float | None:
        """The sum of a metric's series that have these labels; None if nothing answers."""
        if not (text := await self.units[machine][0].metrics()):
            return None
        lines = "".join(f"{line}\n" for line in text.splitlines() if line.startswith(name))
        return sum(
            sample.value
            for family in text_string_to_metric_families(lines)
            for sample in family.samples
            if sample.name == name and labels.items() <= sample.labels.items()
        )

    def outbox(self, service: str) -> ciphermq.PostgresOutbox:
        """A service's Outbox as `ciphermq outbox` opens it: without the identity."""
        return ciphermq.PostgresOutbox(
            self.database.url(service), identity=os.devnull, receipts=True
        )

    async def order(self) -> int | None:
        """Place an order at any replica that answers, and return its id."""
        order_id, _ = await asyncio.gather(self._place_order(), self._book())
        return order_id

    async def _book(self) -> None:
        """Have a random replica commit bookings, of which some usually share an account."""
        if keys := self.site.variant.keys:
            accounts = self._random.choices(range(keys), k=_BOOKINGS_AN_ORDER)
            url = f"http://{self._random.choice(self.units['shop']).address}/bookings"
            with suppress(httpx.HTTPError):
                answer = await self._http.post(url, json={"accounts": accounts, "text": SECRET})
                answer.raise_for_status()
                self.booked.update(accounts)

    async def _place_order(self) -> int | None:
        for unit in self.units["shop"][::-1]:
            with suppress(httpx.HTTPError):
                url = f"http://{unit.address}/orders"
                answer = await self._http.post(url, json={"item": SECRET})
                self.confirmed.add(order_id := int(answer.raise_for_status().json()["id"]))
                return order_id
        return None

    async def orders_in_flight(self, random: Random) -> None:
        """Return while some orders are on their way, which is rare with so few customers."""
        await asyncio.gather(*(self.order() for _ in range(5)))
        await asyncio.sleep(random.uniform(0, 0.1))

    async def wait_for_business(self) -> None:
        """Wait until an order that is placed from now on has got its parcel."""
        ((last,),) = await self.query("shop", "SELECT coalesce(max(id), 0) FROM orders")
        shipped = f"SELECT 1 FROM steps WHERE kind = 'parcel' AND order_id > {last}"
        await until(lambda: self.query("shop", shipped), "a new order's parcel")

    async def wait_until_ready(self) -> None:
        """Wait until all readiness checks pass."""

        async def is_ready_or_replaced(unit: Unit) -> bool:
            return unit not in self.all_units or await unit.is_ready()

        for unit in self.all_units:
            await until(partial(is_ready_or_replaced, unit), f"the readiness of {unit.name}")

    async def _supervise(self) -> None:
        while True:
            for unit in self.all_units:
                unit.supervise()
            await asyncio.sleep(TICK)

    async def _buy(self) -> None:
        while self._is_open:
            await self.order()
            await asyncio.sleep(_ORDER_INTERVAL)

    @asynccontextmanager
    async def customers(self) -> AsyncIterator[None]:
        """Place orders until the block ends."""
        self._is_open = True
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._buy())
            yield
            self._is_open = False


@asynccontextmanager
async def running(site: Site, nodes: Nodes | None = None) -> AsyncIterator[Shop]:
    """Start a new shop, all its processes at once, and wait until they are ready."""
    await site.reset()
    # A connection that is kept would be closed by the server at each skip of its clock.
    limits = httpx.Limits(max_keepalive_connections=0)
    with running_database(site.clocks.environment("database")) as database:
        async with httpx.AsyncClient(trust_env=False, timeout=10, limits=limits) as http:
            shop = Shop(site, database, http, nodes)
            shop._deploy_brokers()
            for service in SERVICES:
                await database.primary.execute(f"CREATE DATABASE {service}")
                shop.deploy(service)
            shop.deploy("billing")
            if site.variant.keys:
                shop.deploy("shop")
            supervisor = asyncio.create_task(shop._supervise())
            try:
                await until(shop.units["broker"][0].is_ready, "the broker's start")
                await shop.wait_until_ready()
                yield shop
            finally:
                supervisor.cancel()
                for unit in shop._deployed:
                    unit.kill()
