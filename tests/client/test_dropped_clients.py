"""A client that a program drops is closed, but not while the program has something it has made."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import ciphermq
from ciphermq import sync
from support.garbage import collect_garbage
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("dropped"), ["alice"])


@pytest.fixture(scope="module")
def running(deployment: Deployment) -> Iterator[Broker]:
    with background_broker(deployment) as broker:
        yield broker


class Program:
    """Uses either kind of client in the same way."""

    def __init__(self, connect: Callable[..., Any], broker: Broker, deployment: Deployment) -> None:
        self._connect = connect
        self._broker = broker
        self._identity = deployment.identity("alice")

    async def connect(self) -> Any:
        client = await done(self._connect(self._broker.url, identity=self._identity))
        await done(client.register_key())
        return client

    async def closed(self) -> None:
        """Wait until nothing is left of the client."""

        def is_closed(broker: Broker) -> bool:
            gc.collect()
            threads = [each for each in threading.enumerate() if each.name == "ciphermq client"]
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            return not (broker.server.context.sessions or tasks or set(threads) - self.threads)

        await self._broker.until(is_closed)

    async def settle(self) -> None:
        """Give a wrong clean-up its chance: a collection, and a round trip of another client."""
        collect_garbage()
        await done((await self.connect()).close())

    threads: set[threading.Thread]


async def done(result: Any) -> Any:
    return await result if hasattr(result, "__await__") else result


@pytest.fixture(params=[ciphermq.connect, sync.connect], ids=["async", "sync"])
def program(request: pytest.FixtureRequest, running: Broker, deployment: Deployment) -> Program:
    program = Program(request.param, running, deployment)
    program.threads = set(threading.enumerate())
    return program


async def test_a_dropped_client_is_closed_with_its_receivers(
    program: Program, running: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    client = await program.connect()
    await done(client.declare_queue("held", max_tries=1))
    await done(client.purge("held"))
    await done(client.sender("alice", queue="held").send("x"))
    receiver = client.receiver("held")
    assert (await done(receiver.next())).text == "x"
    with pytest.raises(ciphermq.errors.WaitTimeout):  # starts the receiver of replies
        await done(client.request("alice", "anybody?", timeout=0.05))
    del client, receiver
    await program.closed()
    assert running.queue("held") == (1, 0)  # requeued, and no delivery attempt is counted
    assert not [record for record in caplog.records if record.levelname in {"WARNING", "ERROR"}]


async def test_a_sender_keeps_its_client_open(program: Program, running: Broker) -> None:
    client = await program.connect()
    await done(client.declare_queue("posted"))
    await done(client.purge("posted"))
    sender = client.sender("alice", queue="posted")
    del client
    await program.settle()
    for number in range(50):
        await done(sender.post(str(number)))
    del sender
    await program.closed()
    assert running.queue("posted") == (50, 0)


async def test_an_unconfirmed_message_keeps_its_client_open(
    deployment: Deployment, running: Broker
) -> None:
    with sync.connect(running.url, identity=deployment.identity("alice")) as other:
        other.register_key()
        other.declare_queue("full", max_messages=1)
        other.sender("alice", queue="full").send("first")
        client = sync.connect(running.url, identity=deployment.identity("alice"), close_timeout=0)
        confirmed = client.sender("alice", queue="full").post("second")
        refused = running.counter("publishes_returned")
        del client
        collect_garbage()
        await running.until(lambda _: running.counter("publishes_returned") > refused + 1)
        other.purge("full")
        assert confirmed.result(TIMEOUT)


@pytest.mark.parametrize("how", ["receiver", "fetch"])
async def test_a_message_keeps_its_client_open(program: Program, running: Broker, how: str) -> None:
    client = await program.connect()
    await done(client.declare_queue(how))
    await done(client.purge(how))
    await done(client.sender("alice", queue=how).send("x"))
    if how == "fetch":
        (message,) = await done(client.fetch(how))
    else:
        message = await done(client.receiver(how).next())
    del client
    await program.settle()
    assert running.queue(how) == (0, 1)
    message.ack()
    del message
    await program.closed()
    assert running.queue(how) == (0, 0)


async def test_groups_keep_their_client_open(program: Program) -> None:
    groups = (await program.connect()).groups
    await program.settle()
    with pytest.raises(ciphermq.errors.UnknownReceiver):
        await done(groups.show("alice/none"))
    del groups
    await program.closed()


async def test_a_finaliser_in_the_same_cycle_can_still_send(
    running: Broker, deployment: Deployment
) -> None:
    class Owner:
        def __init__(self) -> None:
            self.client = sync.connect(running.url, identity=deployment.identity("alice"))
            self.client.register_key()
            self.client.declare_queue("last")
            self.cycle = self

        def __del__(self) -> None:
            for _ in range(3):
                self.client.sender("alice", queue="last").send("goodbye")

    Owner()
    collect_garbage()
    assert running.queue("last") == (3, 0)
    await running.until(lambda broker: not broker.server.context.sessions)
