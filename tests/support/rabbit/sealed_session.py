"""A session through a sealing proxy without sockets: a test plays the application and the
broker."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from ciphermq.amqp import property_list
from ciphermq.amqp.directory import open_directory
from ciphermq.errors import CipherMQError
from ciphermq.proxy.model import ConsumeRule, PublishRule
from ciphermq.proxy.sealing import frames
from ciphermq.proxy.sealing.connection import SealedConnection
from ciphermq.proxy.sealing.rules import VhostRules
from support.rabbit.sealed_amqp import Company

OWN_CHANNEL = 2047
ORDERS = PublishRule(
    name="orders", vhost="/", exchange="*", routing_key="#", receivers=("billing", "shop")
)
OPEN = PublishRule(name="free", vhost="/", exchange="free", routing_key="#")
BILLING = ConsumeRule(vhost="/", queue="billing*", rules=("orders",), senders=("shop",))


def text(value: bytes | str) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return bytes([len(data)]) + data


class Session:
    """A connection through the proxy, with an application and a broker that the test plays."""

    def __init__(
        self,
        company: Company,
        name: str,
        *,
        signed: bool = False,
        publish: Sequence[PublishRule] | None = None,
        consume: Sequence[ConsumeRule] = (BILLING,),
        strict: bool = False,
        channel_max: int = OWN_CHANNEL,
    ) -> None:
        self.directory = open_directory(company.deployment.identity(name), company.keys)
        publish = [OPEN, replace(ORDERS, signed=signed)] if publish is None else publish
        self.rules = VhostRules("/", publish, consume, self.directory, strict=strict)
        self.channel_max = channel_max
        self.reconnect()

    def reconnect(self) -> None:
        """Begin another connection through the same proxy."""
        self.sealed = SealedConnection(self.rules, 4096, self.channel_max)

    def client(self, *sent: bytes) -> bytes:
        """Send this as the application, and return what the broker gets."""
        self.sealed.from_client(b"".join(sent))
        return self.to_broker()

    def broker(self, *sent: bytes) -> bytes:
        """Send this as the broker, and return what the application gets."""
        self.sealed.from_broker(b"".join(sent))
        return self.to_client()

    def _work(self) -> None:
        while True:
            for stream, resume in (
                (self.sealed.client, self.sealed.resume_client),
                (self.sealed.broker, self.sealed.resume_broker),
            ):
                if stream.work is not None:
                    try:
                        stream.work()
                    except CipherMQError as error:
                        resume(error)
                    else:
                        resume()
                    break
            else:
                return

    def to_broker(self) -> bytes:
        """What the broker gets now."""
        self._work()
        data = b"".join(self.sealed.to_broker)
        self.sealed.to_broker.clear()
        return data

    def to_client(self) -> bytes:
        """What the application gets now."""
        self._work()
        data = b"".join(self.sealed.to_client)
        self.sealed.to_client.clear()
        return data

    def consume(self, queue: str, tag: str = "t", number: int = 1) -> None:
        self.client(
            frames.method(number, frames.CHANNEL_OPEN, b"\0"),
            frames.method(number, frames.CONSUME, b"\0\0" + text(queue) + text(tag) + b"\0" * 5),
        )


def content(properties: bytes, body: bytes, frame_max: int) -> bytes:
    """A message's header and body frames."""
    found: list[bytes] = []
    frames.add_message(found, 1, b"", properties, body, frame_max)
    return b"".join(found)[8:]  # without the method's frame


def deliver(
    body: bytes,
    properties: bytes = b"\0\0",
    *,
    tag: int = 1,
    consumer: str = "t",
    route: tuple[str, str] = ("orders", "eu"),
) -> bytes:
    arguments = text(consumer) + tag.to_bytes(8, "big") + b"\0" + b"".join(map(text, route))
    return frames.method(1, frames.DELIVER, arguments) + content(properties, body, 4096)


def publish(
    exchange: str = "orders", key: str = "eu", body: bytes = b"1 chair", properties: bytes = b"\0\0"
) -> bytes:
    arguments = b"\0\0" + text(exchange) + text(key) + b"\1"
    return frames.method(1, frames.PUBLISH, arguments) + content(properties, body, 4096)


def returned(exchange: str, key: str, body: bytes) -> bytes:
    arguments = b"\x01\x38" + text("NO_ROUTE") + text(exchange) + text(key)
    return frames.method(1, frames.RETURN, arguments) + content(b"\0\0", body, 4096)


def acknowledge(tag: int, *, multiple: bool = False, channel: int = 1) -> bytes:
    return frames.method(channel, frames.ACK, tag.to_bytes(8, "big") + bytes([multiple]))


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return bytes([kind]) + channel.to_bytes(2) + len(payload).to_bytes(4) + payload + b"\xce"


def sealed(company: Company, body: bytes = b"1 chair", **options) -> bytes:
    return company.sealer(to=["billing", "shop"], **options).seal(
        body, exchange="orders", routing_key="eu"
    ).body  # fmt: skip


def reason(data: bytes) -> str:
    """Return the reply code and text of a channel's Close. `data` must contain nothing else."""
    assert data[7:11] == frames.CHANNEL_CLOSE, data[:80]
    assert int.from_bytes(data[3:7], "big") + 8 == len(data)
    return f"{int.from_bytes(data[11:13], 'big')} {data[14 : 14 + data[13]].decode()}"


def frames_of(data: bytes) -> list[tuple[int, bytes]]:
    """The type and payload of each frame."""
    found, at = [], 0
    while at < len(data):
        size = int.from_bytes(data[at + 3 : at + 7], "big")
        found.append((data[at], data[at + 7 : at + 7 + size]))
        at += size + 8
    return found


def body_of(data: bytes) -> bytes:
    return b"".join(payload for kind, payload in frames_of(data) if kind == 3)


def refusal(session: Session) -> str:
    """The error code in the copy that the proxy has made of a refused message."""
    headers = property_list.decode(properties_of(session.to_broker()))["headers"]
    return headers["x-ciphermq-reason"]


def properties_of(data: bytes) -> bytes:
    return next(payload[12:] for kind, payload in frames_of(data) if kind == 2)
