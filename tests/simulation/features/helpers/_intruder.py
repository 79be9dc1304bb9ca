"""What the hostile clients share. Each has a valid certificate, and is no administrator."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any, ClassVar, Final

from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import CipherMQError, ConnectionLost
from ciphermq.identity.identity import Identity
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import Frame
from ciphermq.transport.dialler import dial
from ciphermq.transport.frame_connection import FrameConnection
from simulation.applications import Application, idle
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.features.helpers import _forgery
from simulation.runtime.network import ADDRESS
from simulation.world import World

_INTRUDERS: Final = ("mallory", "trudy")
_ATTACK_TIMEOUT: Final = 4.0


class UncheckedConnection:
    """A client's connection that sends any frame, and raises only when it has ended."""

    def __init__(self) -> None:
        self.transport: FrameConnection
        self.deliveries: list[frames.DeliverFrame] = []
        self._requests = itertools.count(1)
        self._numbers = {kind: itertools.count(1) for kind in frames.ConfirmKind}
        self._waiting: dict[tuple[frames.ConfirmKind | None, int], asyncio.Future[Any]] = {}

    def send(self, kind: type[frames.Request], **members: Any) -> int:
        """Send a request, and return its number."""
        number = next(self._requests)
        self._send(kind(request=number, **members))
        return number

    async def ask(self, kind: type[frames.Request], **members: Any) -> frames.Ok | frames.Error:
        """The answer to a request."""
        answer: frames.Ok | frames.Error = await self._answer(None, self.send(kind, **members))
        return answer

    async def result(self, kind: type[frames.Request], **members: Any) -> Any:
        """The result of a request; None if it is refused."""
        return getattr(await self.ask(kind, **members), "result", None)

    async def publish(self, sealed: bytes, due_ms: int = 0) -> bool:
        """Whether the broker confirms a batch."""
        number = next(self._numbers[frames.ConfirmKind.PUBLISH])
        self._send(frames.PublishFrame(number, True, sealed, due_ms))
        answer = await self._answer(frames.ConfirmKind.PUBLISH, number)
        return isinstance(answer, frames.ConfirmFrame)

    async def ack(self, tag: int, bitmap: bytes = b"") -> None:
        """Send an ack, and wait until it is confirmed."""
        number = next(self._numbers[frames.ConfirmKind.ACK])
        self._send(frames.AckFrame(number, tag, bitmap))
        await self._answer(frames.ConfirmKind.ACK, number)

    def _send(self, frame: Frame) -> None:
        if not self.transport.open:
            raise ConnectionLost("the connection is closing")
        self.transport.send(frame)

    def _answer(self, kind: frames.ConfirmKind | None, number: int) -> asyncio.Future[Any]:
        self._waiting[kind, number] = asyncio.get_running_loop().create_future()
        return self._waiting[kind, number]

    def on_frame(self, frame: Frame) -> None:
        """Take a frame from the broker."""
        match frame:
            case frames.Ok() | frames.Error():
                answer = self._waiting.pop((None, frame.request), None)
            case frames.ConfirmFrame():
                answer = self._waiting.pop((frame.kind, frame.number), None)
            case frames.Return():
                answer = self._waiting.pop((frames.ConfirmKind.PUBLISH, frame.seq), None)
            case frames.DeliverFrame():
                return self.deliveries.append(frame)
            case frames.Close():
                return self.on_lost(None)
            case _:
                return None
        if answer is not None and not answer.done():
            answer.set_result(frame)
        return None

    def on_lost(self, _reason: CipherMQError | None) -> None:
        """End all waits."""
        for answer in self._waiting.values():
            if not answer.done():
                answer.set_exception(ConnectionLost("the connection has ended"))


class Intrusion(Feature):
    """A hostile client beside honest ones, at an honest broker. Its `attacks` are methods.

    The client knows all that the broker has seen, so that no guard rests on a secret name.
    """

    broker = "honest"
    excludes: ClassVar[tuple[str, ...]] = ("access-rules",)  # they would grant it other rights
    client: ClassVar[str]
    attacks: ClassVar[tuple[str, ...]]

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.chosen = self.choices.sample(self.attacks, self.choices.randint(2, 4))
        self.records: dict[str, bytes] = {}
        """The newest record of each honest client and group."""
        self.queues: dict[str, None] = dict.fromkeys(world.plan.receivers)
        """The inbox, reply and payload queues of honest clients."""

    def identities(self) -> Iterable[str]:
        return (self.client,)

    def server_settings(self) -> dict[str, dict[str, object]]:
        others = (name for feature in self.world.features for name in feature.identities())
        honest = [each for each in ("admin", *self.world.plan.actors, *others) if is_honest(each)]
        return {"access": {"allow_all": False, "administrators": tuple(honest)}}

    def programs(self) -> Iterable[Application]:
        return (IntruderProgram(self),)

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if is_honest(connection.client):
            if isinstance(frame, frames.KeyPut):
                self.records[frame.group or connection.client] = frame.record
            elif isinstance(frame, frames.Declare) and frame.queue:
                name = frame.queue["name"]
                if ids.reply_queue_owner(name) or "/payload-" in name:
                    self.queues[name] = None
        return (frame,)

    @cached_property
    def identity(self) -> Identity:
        """The hostile client's."""
        return self.world.deployment.load(self.client)

    def key_of(self, name: str) -> ReceiverKey:
        """A client's public key."""
        known = name in self.records
        return _forgery.key_in(self.records[name]) if known else _forgery.invented_key(name)

    def batch(self, to: ReceiverKey, plaintext: bytes, **changes: Any) -> bytes:
        """A batch that the hostile client has signed; see `_forgery.craft`."""
        return _forgery.craft(self.client, self.identity.signer, [to], plaintext, **changes)

    @asynccontextmanager
    async def connected(self, **hello: Any) -> AsyncIterator[UncheckedConnection]:
        """A connection of the hostile client, which ends with or without a CLOSE."""
        connection = UncheckedConnection()
        connection.transport = await dial(
            f"cmq://{ADDRESS[0]}:{ADDRESS[1]}",
            self.identity.ssl_context(),
            hello=frames.Hello(**hello),
            on_frame=connection.on_frame,
            on_lost=connection.on_lost,
            server_name=self.identity.server_name,
            options=self.world.plan.settings.link,
        )
        try:
            yield connection
        finally:
            self.choices.choice((connection.transport.close, connection.transport.abort))()


class IntruderProgram(Application):
    """Makes its feature's attacks, a few on each connection."""

    def __init__(self, intrusion: Intrusion) -> None:
        super().__init__(intrusion.world, intrusion.client)
        self._intrusion = intrusion

    async def work(self) -> None:
        intrusion, world = self._intrusion, self.world
        while world.busy:
            with suppress(CipherMQError, TimeoutError):
                async with intrusion.connected() as connection:
                    while world.busy:
                        attack = self.choices.choice(intrusion.chosen)
                        world.happened(f"intruder: {attack}")
                        async with asyncio.timeout(_ATTACK_TIMEOUT):
                            await getattr(intrusion, attack.replace("-", "_"))(connection)
                        await asyncio.sleep(world.plan.seconds / 12)
            await asyncio.sleep(world.plan.seconds / 12)
        await idle()


def is_honest(client: str) -> bool:
    """Whether this is no hostile client."""
    return client not in _INTRUDERS
