"""A connected client, with a sender and a receiver, through each change of keys."""

from __future__ import annotations

import asyncio
import shutil
import threading
from concurrent.futures import FIRST_COMPLETED, Future, wait

import pytest

from ciphermq import Client, Identity, connect
from ciphermq.errors import CipherMQError
from support.key_changes.conformance import KeyChangeConformance, Traffic
from support.key_changes.holder import CLIENTS, Holder, NotSent
from support.key_changes.with_broker import WithBroker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.long


class ClientProgram:
    """One connection, on an event loop in its own thread."""

    def __init__(self, identity: Identity) -> None:
        self._handled: list[str] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self._stopped = asyncio.Event()
        ready: Future[None] = Future()
        self._running = asyncio.run_coroutine_threadsafe(self._run(identity, ready), self._loop)
        wait([ready, self._running], TIMEOUT, FIRST_COMPLETED)
        if self._running.done():
            self.stop()  # raises the program's error

    async def _run(self, identity: Identity, ready: Future[None]) -> None:
        async with connect(identity=identity) as client, asyncio.TaskGroup() as tasks:
            await client.register_key()
            self._senders = {name: client.sender(name) for name in CLIENTS}
            receiving = tasks.create_task(self._receive(client, ready))
            await self._stopped.wait()
            receiving.cancel()

    async def _receive(self, client: Client, ready: Future[None]) -> None:
        async with client.receiver(senders=CLIENTS, routes=[client.name]) as messages:
            ready.set_result(None)
            async for message in messages:
                self._handled.append(message.text)

    def send(self, to: str, text: str) -> None:
        self.handled()
        try:
            sending = self._senders[to].send(text)
            asyncio.run_coroutine_threadsafe(sending, self._loop).result(TIMEOUT)
        except CipherMQError as error:
            raise NotSent(str(error)) from error

    def handled(self) -> list[str]:
        assert not self._running.done(), self._running.result()
        return self._handled

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._stopped.set)
        try:
            self._running.result(TIMEOUT)
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()


class ClientHolder(WithBroker):
    def launch(self, name: str, machine: str) -> ClientProgram:
        return ClientProgram(self.load(name, machine))


class TestClientKeyChanges(KeyChangeConformance):
    kind = ClientHolder

    def test_a_stolen_key_is_replaced_although_its_directories_are_gone(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        traffic.hold(to_billing=False, to_shop=False)
        holder.stop("billing")
        holder.copy_machine("billing", "copy")
        shutil.rmtree(holder.machines.root / "billing/billing")

        holder.revoke("billing")
        holder.replace_stolen_key()
        traffic.release()
        holder.check_locked_out("billing", "copy")
        traffic.flows()
        self.check_new_keys(holder)
        self.check_refusals(holder, shop={"sender-revoked"}, billing={"unknown-key"})
