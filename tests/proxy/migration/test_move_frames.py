"""How a move reads a broker's frames: those that pamqp refuses, and malformed ones."""

from __future__ import annotations

import asyncio

import pamqp.commands as spec
import pytest

from ciphermq.errors import AmqpFault, MoveError
from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient
from ciphermq.proxy.migration.message import MovedMessage, empty
from proxy.helpers.sessions import frame

pytestmark = pytest.mark.extended

DELIVER = frame(1, 1, b"\0\x3c\0\x3c\1t" + bytes(9) + b"\1x\1k")
NO_CONTENT = empty().frames


def client_after(*sent: bytes) -> tuple[AmqpClient, list]:
    """A client that has received these frames, and the messages and returns in them."""
    client, heard = AmqpClient(AmqpAddress("broker", 5672, "u", "p")), []
    client.on_message = client.on_return = heard.append
    client.data_received(b"".join(sent))
    return client, heard


def with_properties(properties: bytes) -> MovedMessage:
    header = b"\0\x3c" + bytes(10) + properties
    return MovedMessage(1, b"x", b"k", header, frame(2, 1, header))


@pytest.mark.parametrize(
    ("sent", "reply"),
    [
        pytest.param(frame(1, 1, b"\0"), 502, id="no method"),
        pytest.param(frame(1, 1, b"\0\x3c\0\x50"), 502, id="short ack"),
        pytest.param(frame(1, 0, b"\0\x0a\0\x1e"), 502, id="short tune"),
        pytest.param(frame(1, 0, b"\0\x0a\0\x32"), 502, id="short close"),
        pytest.param(frame(1, 1, b"\0\x3c\0\x3c") + NO_CONTENT, 502, id="short deliver"),
        pytest.param(frame(1, 1, b"\0\x3c\0\x32\0\0\x09") + NO_CONTENT, 502, id="short return"),
        pytest.param(DELIVER + frame(2, 1, bytes(4)), 502, id="short header"),
        pytest.param(DELIVER + frame(3, 1, b""), 505, id="no header"),
    ],
)
async def test_a_malformed_frame_is_a_fault_of_the_broker(sent: bytes, reply: int) -> None:
    client, heard = client_after(sent)
    assert isinstance(client.failure, AmqpFault)
    assert (client.failure.reply, heard) == (reply, [])


async def test_a_close_whose_text_ends_within_a_character_keeps_its_code() -> None:
    client, _ = client_after(frame(1, 1, b"\0\x14\0\x28\x01\x94\x02a\xc3" + bytes(4)))
    assert isinstance(client.failure, MoveError)
    assert client.reply == 404


async def test_a_routing_key_need_not_be_utf8() -> None:
    client, heard = client_after(frame(1, 1, b"\0\x3c\0\x32\1\x38\2no\0\1\xff"), NO_CONTENT)
    answer = asyncio.ensure_future(client.call(spec.Basic.Get(), spec.Basic.GetOk))
    await asyncio.sleep(0)
    got = frame(1, 1, b"\0\x3c\0\x47" + bytes(9) + b"\0\1\xff\0\0\0\7")
    client.data_received(got + NO_CONTENT)
    assert (await answer).message_count == 7
    assert (heard[0], heard[1].routing_key) == ("no", b"\xff")


@pytest.mark.parametrize(
    "properties",
    [
        pytest.param(b"\x04\x10\x02\xff\xfe", id="binary correlation id"),
        pytest.param(b"\x00\x50" + b"\xff" * 8, id="timestamp out of range"),
        pytest.param(b"\x38\x10\0\0\0\3\1\xffV\2\0", id="binary header name"),
    ],
)
def test_the_user_id_is_found_behind_properties_that_pamqp_refuses(properties: bytes) -> None:
    assert with_properties(properties + b"\3bob").user_id == "bob"


@pytest.mark.parametrize("value", [b"", b"\5x", b"\0\0", b"\0\0\0\x3c" + b"\1" * 12])
def test_only_what_a_move_has_wrapped_is_unwrapped(value: bytes) -> None:
    field = b"\x0dciphermq-movex" + len(value).to_bytes(4) + value
    with pytest.raises(MoveError):
        with_properties(b"\x20\0" + len(field).to_bytes(4) + field).unwrapped()
