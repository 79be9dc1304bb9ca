"""The reader of a socket loses no wake-up of its edge-triggered descriptor."""

import asyncio
import select

import pytest

import zmq
from ciphermq.zmq.sockets.reader import ZmqReader
from ciphermq.zmq.sockets.socket_io import configure, new_socket
from support.waiting import TIMEOUT


async def test_a_failed_send_does_not_hide_a_message():
    with zmq.Context() as context, context.socket(zmq.DEALER) as peer:
        router = new_socket(zmq.ROUTER, context)
        configure(router)
        router.bind("inproc://reader")
        peer.connect("inproc://reader")
        arrived = asyncio.Queue()
        reader = ZmqReader(router, arrived.put_nowait)
        try:
            await asyncio.sleep(0)  # the reader's first check finds nothing
            peer.send(b"hello")
            assert select.select([router.fd], [], [], TIMEOUT)[0]
            while select.select([router.fd], [], [], 0)[0]:  # until a send has reset the descriptor
                with pytest.raises(zmq.ZMQError):
                    reader.send([b"a peer that is gone", b"answer"])
            assert (await asyncio.wait_for(arrived.get(), TIMEOUT))[-1] == b"hello"
        finally:
            reader.close()
