"""The server drops a 1.x client whose machine fails while a delivery is on its way."""

from __future__ import annotations

import ctypes
import socket
import struct

import pytest

from ciphermq.transport import tcp_keepalive
from ciphermq.transport.options import LinkOptions

pytestmark = pytest.mark.extended

SO_ATTACH_FILTER = 26


def drop_all_packets(sock: socket.socket) -> None:
    """Make the kernel ignore every packet for this socket, as a machine without power does."""
    accept_no_bytes = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(accept_no_bytes))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


async def test_a_dead_receivers_message_goes_to_another_and_an_idle_receiver_stays(
    begin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_keepalive, "SILENCE", 0.2)
    monkeypatch.setattr(LinkOptions, "tick", 0.05)
    rig = await begin()
    sender, dead, idle = [await rig.peer(name) for name in ("alice", "bob", "bob")]
    await sender.set_up()
    assert await dead.ask("consume q") == "Subscribed to queue"
    drop_all_packets(dead.lines._writer.get_extra_info("socket"))
    assert await sender.publish("m-1") == "ACK m-1"
    assert await idle.ask("consume q") == "Subscribed to queue"
    assert await idle.message() == "m-1"
    dead.lines._writer.transport.abort()
