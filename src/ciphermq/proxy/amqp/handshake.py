"""The handshake of both sides: the methods of class connection, what they hold, and their order.

Towards clients the proxy speaks as a broker (`AmqpRole.BROKER`), towards brokers as a client
(`AmqpRole.CLIENT`). The order is one table: state × method → what follows. What is not in the table
is refused with the reply code that says why. The table ends where the connection is open: from
there on bytes go by (`frames.Scanner`).

Methods are read without decoding more than is asked for, and written back byte by byte. A client's
properties may hold field types that a decoder turns into something else on the way back (AMQP has
eight integers, and two opinions about their letters). So what the proxy adds is spliced in at the
table's end, and nothing else changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from enum import Enum, StrEnum
from functools import lru_cache
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from ciphermq.errors import AmqpFault, NotAmqp
from ciphermq.proxy import compiled, limits
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.fast_scan import BODY, HEAD, HEADER, HEARTBEAT, METHOD
from ciphermq.proxy.amqp.frames import CLASS_CONNECTION, Frame, FrameReader
from ciphermq.proxy.amqp.methods import SYNTAX_ERROR

# --- the order of methods -------------------------------------------------------------------------


class AmqpRole(Enum):
    """Whose part the proxy plays."""

    BROKER = "broker"
    CLIENT = "client"


class HandshakeState(StrEnum):
    """What is waited for, in words."""

    HEADER = "the protocol header"
    START_OK = "StartOk"
    TUNE_OK = "TuneOk"
    OPEN = "Open"
    HELD = "the broker"
    """The client waits for OpenOk, and may send nothing but heartbeats and Close."""
    START = "Start"
    TUNE = "Tune"
    OPEN_OK = "OpenOk"
    DONE = "nothing: the connection is open"
    CLOSING = "CloseOk"
    """The proxy has sent Close."""
    CLOSED = "nothing: the connection is closed"

    __hash__ = str.__hash__  # Enum's own is written in Python, and this is looked up often


class ConnectionMethod(Enum):
    """Methods of class connection, by number; the header is no method, but moves the state too."""

    PROTOCOL_HEADER = 0
    START = 10
    START_OK = 11
    SECURE = 20
    SECURE_OK = 21
    TUNE = 30
    TUNE_OK = 31
    OPEN = 40
    OPEN_OK = 41
    CLOSE = 50
    CLOSE_OK = 51
    BLOCKED = 60
    UNBLOCKED = 61
    UPDATE_SECRET = 70
    UPDATE_SECRET_OK = 71

    __hash__ = object.__hash__  # Enum's own is written in Python, and this is looked up often


class HandshakeRule(NamedTuple):
    """What follows: the next state, what the proxy answers at once, and what else it does."""

    next: HandshakeState
    answer: str
    does: str = ""


FIRST: Final = {AmqpRole.BROKER: HandshakeState.HEADER, AmqpRole.CLIENT: HandshakeState.START}

TABLE: Final[Mapping[tuple[HandshakeState, ConnectionMethod], HandshakeRule]] = {
    # as a broker
    (HandshakeState.HEADER, ConnectionMethod.PROTOCOL_HEADER): HandshakeRule(
        HandshakeState.START_OK, "Start"
    ),
    (HandshakeState.START_OK, ConnectionMethod.START_OK): HandshakeRule(
        HandshakeState.TUNE_OK, "Tune", "the proxy keeps it for the broker"
    ),
    (HandshakeState.TUNE_OK, ConnectionMethod.TUNE_OK): HandshakeRule(
        HandshakeState.OPEN, "", "the proxy keeps it for the broker"
    ),
    (HandshakeState.OPEN, ConnectionMethod.OPEN): HandshakeRule(
        HandshakeState.HELD, "", "the client is admitted, a broker chosen and connected to"
    ),
    (HandshakeState.START_OK, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk"
    ),
    (HandshakeState.TUNE_OK, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk"
    ),
    (HandshakeState.OPEN, ConnectionMethod.CLOSE): HandshakeRule(HandshakeState.CLOSED, "CloseOk"),
    (HandshakeState.HELD, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk", "the proxy leaves the broker"
    ),
    # as a client
    (HandshakeState.START, ConnectionMethod.START): HandshakeRule(
        HandshakeState.TUNE,
        "StartOk, TuneOk, Open",
        "they are the client's own, with the proxy's properties at the end of those in StartOk; "
        "TuneOk and Open wait for Tune if the broker's limits aren't known",
    ),
    (HandshakeState.TUNE, ConnectionMethod.TUNE): HandshakeRule(
        HandshakeState.OPEN_OK,
        "",
        "the proxy lowers the values that the client agreed on to those of this broker",
    ),
    (HandshakeState.OPEN_OK, ConnectionMethod.OPEN_OK): HandshakeRule(
        HandshakeState.DONE, "", "the proxy forwards it to the client"
    ),
    (HandshakeState.START, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk", "the proxy tells the client"
    ),
    (HandshakeState.TUNE, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk", "the proxy tells the client"
    ),
    (HandshakeState.OPEN_OK, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk", "the proxy tells the client"
    ),
    # as either
    (HandshakeState.CLOSING, ConnectionMethod.CLOSE): HandshakeRule(
        HandshakeState.CLOSED, "CloseOk"
    ),
    (HandshakeState.CLOSING, ConnectionMethod.CLOSE_OK): HandshakeRule(HandshakeState.CLOSED, ""),
}

_OVER: Final = frozenset({HandshakeState.DONE, HandshakeState.CLOSED})
# Python 3.11 takes as long to look up an enum's member as to call a function.
_AT_HEADER: Final = HandshakeState.HEADER
_HELD: Final = HandshakeState.HELD
_CLOSING: Final = HandshakeState.CLOSING
_METHODS: Final = {
    bytes((0, CLASS_CONNECTION, 0, method.value)): method
    for method in ConnectionMethod
    if method.value
}
"""By what stands at the beginning of their payload."""
_ALLOWED: Final = {
    state: {
        payload: (method, TABLE[state, method].next)
        for payload, method in _METHODS.items()
        if (state, method) in TABLE
    }
    for state in HandshakeState
}
"""`TABLE` by state and by the same beginning, for a quick look."""


class Step(msgspec.Struct, frozen=True):
    """A method that the table allowed."""

    method: ConnectionMethod
    frame: bytes
    """All of it, from type to end byte."""

    @property
    def payload(self) -> bytes:
        """What stands between header and end byte."""
        return self.frame[7:-1]


_AFTER_HEADER: Final = TABLE[_AT_HEADER, ConnectionMethod.PROTOCOL_HEADER].next
_HEADER_STEP: Final = Step(ConnectionMethod.PROTOCOL_HEADER, methods.PROTOCOL_HEADER)


AMQP_HANDSHAKE_FRAME: Final = limits.AMQP_FRAME
"""A frame of the handshake. A token among the client's credentials can make StartOk long."""


class Handshake(FrameReader):
    """One side of one connection until it is open. Bytes in, allowed methods out.

    `feed` it what comes, then take `next_step` until it is None. Heartbeats are dropped. Any cut of
    the stream gives the same steps. `rest` is what came behind the last step.
    """

    def __init__(self, role: AmqpRole) -> None:
        FrameReader.__init__(self, AMQP_HANDSHAKE_FRAME)  # super() takes twice as long
        self.state = FIRST[role]

    def close(self) -> None:
        """The proxy sends Close: from now on only the answer counts."""
        self.state = HandshakeState.CLOSING

    def next_step(self) -> Step | None:
        """The next method, or None until more has come. Raises `AmqpFault`."""
        if self.state is _AT_HEADER:
            return self._header()
        if compiled.next_method is not None:
            taken = compiled.next_method(self.held, self._limit, _ALLOWED[self.state])
            if taken is not None:
                (method, self.state), whole = taken
                return Step(method, whole)
        while self.held and self.state not in _OVER:
            if self.state is _HELD and _is_for_broker(self.held):
                return None
            frame = self.next()
            if frame is None:
                return None
            on_connection = frame.type == METHOD and not frame.channel
            if on_connection and (found := _ALLOWED[self.state].get(frame.raw[7:11])):
                method, self.state = found
                return Step(method, frame.raw)
            # What was sent before our Close was seen does not matter (section 4.2.3).
            heartbeat = frame.type == HEARTBEAT and not frame.channel
            if not heartbeat and self.state is not _CLOSING:
                raise self._refusal(frame, _METHODS.get(frame.raw[7:11]) if on_connection else None)
        return None

    def _header(self) -> Step | None:
        held, wanted = self.held, methods.PROTOCOL_HEADER
        if not wanted.startswith(held[:8]):
            raise NotAmqp(methods.NOT_IMPLEMENTED, _what_it_is(bytes(held)))
        if len(held) < 8:
            return None
        del held[:8]
        self.state = _AFTER_HEADER
        return _HEADER_STEP

    def _refusal(self, frame: Frame, method: ConnectionMethod | None) -> AmqpFault:
        wanted = self.state
        if frame.type != METHOD:
            return AmqpFault(
                methods.UNEXPECTED_FRAME, f"UNEXPECTED_FRAME - a content frame instead of {wanted}"
            )
        if frame.channel:
            return AmqpFault(
                methods.CHANNEL_ERROR,
                f"CHANNEL_ERROR - channel {frame.channel} is used before the connection is open; "
                f"waiting for {wanted}",
            )
        if method is ConnectionMethod.SECURE:
            return AmqpFault(
                methods.NOT_IMPLEMENTED,
                "NOT_IMPLEMENTED - the broker wants a second step of authentication (Secure), "
                "which can't be passed on",
            )
        name = method.name if method else "method {}.{}".format(*frame.method)
        return AmqpFault(methods.COMMAND_INVALID, f"COMMAND_INVALID - {name} instead of {wanted}")


def _is_for_broker(held: bytearray) -> bool:
    """Whether the next frame belongs to a channel: clients may send on before OpenOk."""
    return len(held) > 2 and held[0] in (METHOD, HEADER, BODY) and held[1:3] != b"\0\0"


def _what_it_is(data: bytes) -> str:
    if data[:1] == b"\x16":
        return "TLS, on a port that has none: use the port for TLS"
    if data[:4] == b"AMQP":
        return f"AMQP {'.'.join(str(part) for part in data[4:8])}, not 0.9.1"
    return "something that is not AMQP"


# --- StartOk, Start, Open, Close ------------------------------------------------------------------


_START_OK: Final = b"\x00\x0a\x00\x0b"
_SIZE: Final = Struct(">I")
FIXED_FIELDS: Final = {
    **dict.fromkeys(map(ord, "tbB"), 1),
    **dict.fromkeys(map(ord, "sUu"), 2),
    **dict.fromkeys(map(ord, "Iif"), 4),
    **dict.fromkeys(map(ord, "lLdT"), 8),
    ord("D"): 5,
    ord("V"): 0,
}
"""Field types of one length (RabbitMQ's letters, https://www.rabbitmq.com/amqp-0-9-1-errata)."""
LONG_FIELDS: Final = frozenset(map(ord, "SxFA"))


class Field(msgspec.Struct, frozen=True):
    """A field of a table; `value` is its bytes without type and without a length in front."""

    name: bytes
    type: str
    value: bytes


class StartOk(NamedTuple):
    """A client's StartOk. `response` holds its password: its repr hides it."""

    properties: bytes
    """The table without its length."""
    mechanism: str
    response: bytes
    locale: bytes
    fields: Mapping[bytes, Field]
    """Of `properties`, by name; nested tables undivided."""

    def __repr__(self) -> str:
        return f"StartOk(mechanism={self.mechanism!r})"


AMQP_FIELDS: Final = 1024
"""Client properties in a StartOk. Each costs much more memory than bytes, and the client has not
logged in yet. Real clients send about ten."""


def read_start_ok(payload: bytes) -> StartOk:
    """The parts of a StartOk method. Raises `AmqpFault` (502)."""
    if compiled.read_start_ok is not None:
        parts = compiled.read_start_ok(payload, Field, AMQP_FIELDS)
        if parts is not None:
            properties, mechanism, response, locale, known = parts
            name = mechanism.decode("ascii", "replace")
            return StartOk(properties, name, response, locale, known)
    properties, at = _long(payload, 4)
    mechanism, at = _short(payload, at)
    response, at = _long(payload, at)
    locale, at = _short(payload, at)
    if at != len(payload):
        raise AmqpFault(SYNTAX_ERROR, "SYNTAX_ERROR - StartOk has bytes behind its end")
    found: dict[bytes, Field] = {}
    for number, field in enumerate(fields(properties)):  # so it is well formed
        if number >= AMQP_FIELDS:
            raise AmqpFault(
                SYNTAX_ERROR,
                f"SYNTAX_ERROR - more than {AMQP_FIELDS} client properties",
            )
        found[field.name] = field
    return StartOk(properties, mechanism.decode("ascii", "replace"), response, locale, found)


def read_start_fields(payload: bytes) -> Mapping[bytes, Field]:
    """A broker's properties, by name, from its Start. Raises `AmqpFault` (502)."""
    table, _ = _long(payload, 6)
    return {field.name: field for field in fields(table)}


def write_start_ok(start_ok: StartOk, added: Mapping[str, str]) -> bytes:
    """A StartOk frame, with `added` string fields behind the properties that were there."""
    table = start_ok.properties
    for name, value in added.items():
        text = value.encode()
        table += b"%c%bS%b%b" % (len(name), name.encode(), _SIZE.pack(len(text)), text)
    _, mechanism, response, locale, _ = start_ok
    payload = b"%b%b%b%c%b%b%b%c%b" % (
        *(_START_OK, _SIZE.pack(len(table)), table),
        *(len(mechanism), mechanism.encode("ascii", "replace")),
        *(_SIZE.pack(len(response)), response, len(locale), locale),
    )
    return HEAD.pack(METHOD, 0, len(payload)) + payload + b"\xce"


def fields(table: bytes) -> Iterator[Field]:
    """The fields of a table, in order, nested ones undivided. Raises `AmqpFault` (502)."""
    at, size = 0, len(table)
    while at < size:
        name, at = _short(table, at)
        if at >= size:
            raise _cut()
        kind, at = table[at], at + 1
        if kind in LONG_FIELDS:
            value, at = _long(table, at)
        elif (length := FIXED_FIELDS.get(kind)) is not None:
            value, at = table[at : at + length], at + length
        else:
            raise AmqpFault(SYNTAX_ERROR, f"SYNTAX_ERROR - {chr(kind)!r} is no field type")
        if at > size:
            raise _cut()
        yield Field(name, chr(kind), value)


def without(table: bytes, names: Collection[bytes]) -> bytes:
    """A well-formed table without the fields of these names; the others stay byte by byte."""
    at, kept = 0, []
    for field in fields(table):
        length = 4 if ord(field.type) in LONG_FIELDS else 0
        end = at + 2 + len(field.name) + length + len(field.value)
        if field.name not in names:
            kept.append(table[at:end])
        at = end
    return b"".join(kept)


def text_field(found: Mapping[bytes, Field], name: bytes) -> str:
    """A string field's text; empty when there is no such field."""
    field = found.get(name)
    return field.value.decode("utf-8", "replace") if field and field.type == "S" else ""


def user_name(mechanism: str, response: bytes) -> str:
    """Whom a SASL response of PLAIN or AMQPLAIN names; empty for other mechanisms."""
    if mechanism == "PLAIN":
        parts = response.split(b"\0")
        return parts[1].decode("utf-8", "replace") if len(parts) == 3 else ""
    if mechanism == "AMQPLAIN":
        try:
            return text_field({field.name: field for field in fields(response)}, b"LOGIN")
        except AmqpFault:
            return ""
    return ""


def capability(found: Mapping[bytes, Field], name: bytes) -> bool:
    """Whether the field `capabilities` says yes to this one."""
    table = found.get(b"capabilities")
    if table is None or table.type != "F":
        return False
    return any(
        one.name == name and one.type == "t" and one.value != b"\0" for one in fields(table.value)
    )


def read_open(payload: bytes) -> str:
    """The virtual host that an Open asks for. Raises `AmqpFault` (502)."""
    vhost, _ = _short(payload, 4)
    try:
        return vhost.decode("utf-8")
    except UnicodeDecodeError:
        raise AmqpFault(
            SYNTAX_ERROR, "SYNTAX_ERROR - the virtual host's name is not UTF-8"
        ) from None


def read_close(payload: bytes) -> tuple[int, str]:
    """Reply code and text of a Close. Raises `AmqpFault` (502)."""
    text, _ = _short(payload, 6)
    return int.from_bytes(payload[4:6], "big"), text.decode("utf-8", "replace")


def _short(data: bytes, at: int) -> tuple[bytes, int]:
    if at >= len(data):
        raise _cut()
    end = at + 1 + data[at]
    if end > len(data):
        raise _cut()
    return data[at + 1 : end], end


def _long(data: bytes, at: int) -> tuple[bytes, int]:
    end = at + 4 + int.from_bytes(data[at : at + 4], "big")
    if at + 4 > len(data) or end > len(data):
        raise _cut()
    return data[at + 4 : end], end


def _cut() -> AmqpFault:
    return AmqpFault(SYNTAX_ERROR, "SYNTAX_ERROR - a field is longer than what holds it")


# --- Tune and TuneOk: what either side allows -----------------------------------------------------
#
# tune = u16 channel-max | u32 frame-max | u16 heartbeat seconds      0 means no limit
#
# A client agrees on its limits before it names its virtual host, so before the proxy knows its
# broker. Where that broker allows less, it hears the lesser number (`fit`), and what the client
# sends in larger frames comes to it in several (`frames.Fragmenter`).

_LIMITS: Final = Struct(">HIH")
_METHOD: Final = 4
"""Bytes of class and method number before them."""


class Tune(NamedTuple):
    """What Tune offers, or TuneOk agrees on."""

    channel_max: int
    frame_max: int
    heartbeat: int
    """Seconds."""


@lru_cache(1024)  # they repeat
def read_tune(payload: bytes) -> Tune:
    """The numbers of a Tune or TuneOk. Raises `AmqpFault` (502)."""
    if len(payload) != _METHOD + _LIMITS.size:
        raise AmqpFault(SYNTAX_ERROR, "SYNTAX_ERROR - TuneOk has 12 bytes, and so has Tune")
    return Tune(*_LIMITS.unpack_from(payload, _METHOD))


def with_tune(frame: bytes, tune: Tune) -> bytes:
    """A Tune's or TuneOk's whole frame with these numbers."""
    return frame[: -1 - _LIMITS.size] + _LIMITS.pack(*tune) + frame[-1:]


def least(one: int, other: int) -> int:
    """The lower of two limits, of which 0 is none."""
    return min(one, other) if one and other else one or other


@lru_cache(1024)
def fit(agreed: Tune, offered: Tune, allowed: Tune) -> Tune:
    """What a client `agreed` on, as its broker allows it.

    Only what we had `offered` is put right: a client that wants more hears from the broker that it
    can't have it, as it would directly.
    """
    return Tune(
        _fitted(agreed.channel_max, offered.channel_max, allowed.channel_max),
        _fitted(agreed.frame_max, offered.frame_max, allowed.frame_max),
        agreed.heartbeat,
    )


def _fitted(agreed: int, offered: int, allowed: int) -> int:
    within = not offered or 0 < agreed <= offered
    return least(agreed, allowed) if within else agreed
