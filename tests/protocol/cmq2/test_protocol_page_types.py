"""The protocol's page gives each member's type and default, and a client can rely on it."""

from __future__ import annotations

import asyncio
import json
import re
import ssl
import struct
from collections.abc import AsyncIterator, Collection
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from ciphermq import connect
from ciphermq.errors import MalformedFrame
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.codec import decode
from ciphermq.protocol.cmq2.frames import FrameType, Packed
from ciphermq.protocol.cmq2.rules import RULES
from ciphermq.protocol.topology import QUEUE_PROPERTIES, DeadInfo, ExchangeSpec, QueueSpec
from ciphermq.server.engine.interface import Guarantees
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, make_deployment

PAGE = Path(__file__).parents[3].joinpath("docs/internals/cmq2.md").read_text()
MEMBER = re.compile(
    r'`(\w+)` (?:\| )?(int|str|bin|bool|map|array|any)\b(?: = ("[^"]*"|\w+|\{\}|\[\]))?'
)
NAMES = {
    inspect.IntType: "int",
    inspect.StrType: "str",
    inspect.EnumType: "str",
    inspect.LiteralType: "str",
    inspect.BytesType: "bin",
    inspect.BoolType: "bool",
    inspect.DictType: "map",
    inspect.StructType: "map",
    inspect.TupleType: "array",
    inspect.VarTupleType: "array",
    inspect.ListType: "array",
    inspect.AnyType: "any",
}
VALUES = {"int": int, "str": str, "bin": bytes, "bool": bool, "array": list}


def in_code(kind: type, only: Collection[str] | None = None) -> list[tuple[str, str, str]]:
    """The name, type and default of each member, as the page writes them."""
    found = []
    for field in inspect.type_info(kind).fields:
        if only is not None and field.name not in only:
            continue
        declared = field.type.types[0] if isinstance(field.type, inspect.UnionType) else field.type
        default = ""
        if not field.required:
            value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
            default = json.dumps(value, default=bytes.decode).replace("null", "nil")
        found.append((field.name, NAMES[type(declared)], default))
    return found


def on_page(pattern: str) -> list[tuple[str, str, str]]:
    found = re.search(pattern, PAGE, re.MULTILINE | re.DOTALL)
    assert found, f"the page has nothing like {pattern}"
    return MEMBER.findall(found[1])


def row(name: str) -> str:
    """A pattern for the second cell of the row that begins with `name`."""
    return rf"^\| {name} \|( `[^|]*| )\|"


@pytest.mark.parametrize(
    "kind",
    [kind for kind in FrameType if issubclass(RULES[kind].frame, Packed)],
    ids=lambda kind: kind.name,
)
def test_the_pages_members_of_frames_match_the_code(kind: FrameType) -> None:
    frame = RULES[kind].frame
    pattern = {
        FrameType.HELLO: r"^(\| `version` .*?)\n\n",
        FrameType.RETURN: r"^\| RETURN \| type(.*?)\n\n",
        FrameType.CLOSE: r"\*\*CLOSE\*\* \((.*?)\)",
        FrameType.CANCELLED: r"CANCELLED \((.*?)\)",
        FrameType.RECONNECT: r"RECONNECT \((.*?)\)",
    }.get(kind, row(kind.name))
    said = on_page(pattern)
    if kind is FrameType.HELLO:
        said = [each for each in said if f"\n| `{each[0]}` |" in PAGE]  # not those of a map in it
    if issubclass(frame, frames.Request):
        said.insert(0, ("request", "int", ""))
    assert said == in_code(frame)


def test_the_pages_members_of_maps_match_the_code() -> None:
    assert on_page(row("`queue`")) == in_code(QueueSpec, ["name", *QUEUE_PROPERTIES])
    assert on_page(row("`exchange`")) == in_code(ExchangeSpec, ["name", "type"])
    assert on_page(row("`route`")) == in_code(frames.MessageRoute)
    dead = in_code(DeadInfo, ["queue", "reason", "detail", "at_ms"])
    assert on_page(r"in dead-letter queues\. There it has (.*?) of the") == dead


def test_the_page_lists_every_guarantee() -> None:
    for field in msgspec.structs.fields(Guarantees):
        assert f"\n| `{field.name}` | " in PAGE.partition("| guarantee |")[2]


@pytest.mark.parametrize(
    "members", [{"tag": 1.0}, {"bitmap": ""}, {"bitmap": None}, {"reason": b""}, {"requeue": 1}]
)
def test_no_type_stands_for_another(members: dict[str, Any]) -> None:
    good = {"request": 1, "tag": 1, "delay_ms": None, "unknown": 1.5}
    decode(FrameType.NACK, memoryview(msgspec.msgpack.encode(good)))
    with pytest.raises(MalformedFrame):
        decode(FrameType.NACK, memoryview(msgspec.msgpack.encode(good | members)))


class MinimalClient:
    """Uses nothing of the package but the numbers of the frames."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def exchange(self, kind: FrameType, **members: Any) -> dict[str, Any]:
        """Send a frame, and return the next one that is no delivery."""
        body = msgspec.msgpack.encode(members)
        self.writer.write(struct.pack(">IB", len(body) + 1, kind) + body)
        while True:
            length, answer = struct.unpack(">IB", await self.reader.readexactly(5))
            body = await self.reader.readexactly(length - 1)
            if answer != FrameType.DELIVER:
                assert answer in {FrameType.OK, FrameType.HELLO, FrameType.CLOSE}, body
                return msgspec.msgpack.decode(body)


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[tuple[Deployment, Broker]]:
    deployment = make_deployment(tmp_path, ["alice"])
    async with running_broker(deployment) as broker:
        yield deployment, broker


async def test_a_minimal_client_gets_what_the_page_says(running: tuple[Deployment, Broker]) -> None:
    deployment, broker = running
    async with connect(broker.url, identity=deployment.load("alice")) as alice:
        await alice.register_key()
        await alice.sender("alice").send("one")
    files = deployment.identity("alice")
    context = ssl.create_default_context(cafile=files / "ca.crt")
    context.load_cert_chain(files / "cert.pem", files / "key.pem")
    context.set_alpn_protocols(["cmq/2"])
    client = MinimalClient(*await asyncio.open_connection("127.0.0.1", broker.port, ssl=context))
    try:
        hello = await client.exchange(FrameType.HELLO)
        assert hello["client"] == "alice"
        assert "version" not in hello
        assert await client.exchange(FrameType.PING, request=0) == {"request": 0}
        await client.exchange(FrameType.DECLARE, request=1, queue={"name": "q"})
        await client.exchange(FrameType.DECLARE, request=2, exchange={"name": "x"})
        await client.exchange(FrameType.BIND, request=3, exchange="x", queue="q")
        await client.exchange(FrameType.CONSUME, request=4, queue="q")
        results = {
            f"`{what}`": await client.exchange(FrameType.LIST, request=5, what=what)
            for what in ("queues", "exchanges", "bindings", "consumers", "connections")
        }
        results["of PEEK"] = await client.exchange(FrameType.PEEK, request=6, queue="alice")
        await client.exchange(FrameType.CLOSE)
    finally:
        client.writer.transport.abort()
    for name, answer in results.items():
        said = {member: VALUES[kind] for member, kind, _ in on_page(row(name))}
        assert said
        assert {member: type(answer["result"][0][member]) for member in said} == said
