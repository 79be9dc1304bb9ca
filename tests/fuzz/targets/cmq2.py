"""``cmq/2``: a conversation between a client's and a server's machine.

The first part has the sizes of the reads. Each other part is a byte of flags, then a frame's type
and body, whose length is filled in unless the flags say otherwise. The same frames and the same
fault must come out however the stream is split, and each frame must survive a round trip.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from ciphermq.errors import LocalProtocolError
from ciphermq.protocol.cmq2 import codec, frames
from ciphermq.protocol.cmq2.machine import Cmq2Machine, new_scratch
from ciphermq.protocol.cmq2.rules import Role
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets._frames import ANSWERS, REQUESTS, body

COVERS = ("ciphermq.protocol.cmq2",)

_FROM_SERVER, _RAW = 1, 2
_SCRATCH = new_scratch()


def run(data: bytes) -> None:
    sizes, *parts = inputs.split(data)
    assert _converse(parts, sizes) == _converse(parts, b"")


def _converse(parts: list[bytes], sizes: bytes) -> list[object]:
    client, server = Cmq2Machine(Role.CLIENT, _SCRATCH), Cmq2Machine(Role.SERVER, _SCRATCH)
    received: list[frames.Frame] = []
    for part in filter(None, parts):
        sender, receiver = (server, client) if part[0] & _FROM_SERVER else (client, server)
        stream = part[1:] if part[0] & _RAW else (len(part) - 1).to_bytes(4) + part[1:]
        for piece in inputs.pieces(stream, sizes):
            receiver.receive_data(piece)
        for frame in receiver.events():
            received.append(frame)
            with suppress(LocalProtocolError):
                sender.send(frame)  # so that the sender expects its answers
    # Only now, when later reads have overwritten the shared buffer.
    encoded = [body(frame) for frame in received]
    for each in encoded:
        with no_refusal():
            assert body(codec.decode(each[0], memoryview(each)[1:])) == each
    return [*encoded, *((repr(side.fault), side.mid_frame) for side in (client, server))]


def seeds() -> Iterator[bytes]:
    hellos = b"\0" + body(frames.Hello(takes_repeats=True)), b"\1" + body(ANSWERS[0])
    publish, ack = (b"\0" + body(frame) for frame in REQUESTS[:2])
    for frame in REQUESTS:
        yield inputs.join(b"\3\1", *hellos, b"\0" + body(frame))
    for frame in ANSWERS[1:]:
        yield inputs.join(b"\7", *hellos, publish, ack, b"\1" + body(frame))
    part = frames.DeliverFrame(1, 2, 0, False, 3, b"\1", b"\x80", b"sealed")
    first, again = (b"".join(codec.encode_deliver(part, flags)) for flags in (0, codec.REPEAT))
    yield inputs.join(b"\x20", *hellos, b"\3" + first + again, b"\0" + body(frames.Close()))
