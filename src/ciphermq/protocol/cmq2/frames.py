"""The frames of ``cmq/2``: ``u32 length | u8 type | body``, big-endian, length of type and body.

Four have a fixed binary layout, because every batch needs them::

    PUBLISH   u64 seq | u8 flags (1: restart, 2: due, 4: transient) | u64 due_ms, only if due
              | sealed batch
    CONFIRM   u8 kind (0: publish, 1: ack) | u64 number
              answers all up to `number` that have no other answer
    DELIVER   u32 consumer | u64 tag | u32 redeliveries | u8 flags (1: redelivered)
              | u64 published_ms | u16 n | bitmap[n] | u16 m | msgpack DeadInfo[m] | sealed batch
              flag 2: no sealed batch; it is that in the slot `flags >> 4`, see `takes_repeats`
    ACK       u64 number | u64 tag | u16 n | bitmap[n]          empty bitmap: all that is left

The others are msgpack maps. Unknown members are ignored, so that both sides can add some. A request
has an id chosen by its sender; the answer is OK or ERROR with that id. Publishes and acks are
numbered for each connection, from 1 without gaps; a RETURN answers the publish that it names.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, ClassVar, Final

import msgspec

from ciphermq._common.audit.entries import TrailHead

Sealed = bytes | bytearray | memoryview


class FrameType(IntEnum):
    """Numbers on the wire; never reused."""

    HELLO = 1
    OK = 2
    ERROR = 3
    PUBLISH = 4
    CONFIRM = 5
    RETURN = 6
    DELIVER = 7
    ACK = 8
    NACK = 9
    DECLARE = 10
    DELETE = 11
    BIND = 12
    UNBIND = 13
    CONSUME = 14
    CANCEL = 15
    CREDIT = 16
    FETCH = 17
    PURGE = 18
    PEEK = 19
    REDRIVE = 20
    LIST = 21
    STATUS = 22
    TRACE = 23
    KEY_PUT = 24
    KEY_GET = 25
    CRL_GET = 26
    PING = 27
    RECONNECT = 28
    CLOSE = 29
    CANCELLED = 30
    CHECK_ACCESS = 31
    AUDIT_HEAD = 32
    PAGE = 33
    READ_PIECE = 34
    CRL_PUT = 35
    UPDATE = 36
    DROPPED = 37
    RENEWAL_ASK = 38
    RENEWAL_LIST = 39
    RENEWAL_PUT = 40
    ALERTS = 41
    PAUSE = 42
    DEAD_READ = 43
    DEAD_REDRIVE = 44
    DEAD_DROP = 45


class ConfirmKind(IntEnum):
    PUBLISH = 0
    ACK = 1


# --- fixed layout ---------------------------------------------------------------------------


class PublishFrame(msgspec.Struct, frozen=True):
    TYPE: ClassVar = FrameType.PUBLISH
    seq: int
    restart: bool
    sealed: Sealed
    due_ms: int = 0
    """When the messages may first be delivered; 0: at once. Only for a server whose HELLO has the
    guarantee `delay`."""
    transient: bool = False
    """A server whose HELLO has `takes_transient` doesn't store the batch; others do."""


class ConfirmFrame(msgspec.Struct, frozen=True):
    TYPE: ClassVar = FrameType.CONFIRM
    kind: ConfirmKind
    number: int


class DeliverFrame(msgspec.Struct, frozen=True):
    TYPE: ClassVar = FrameType.DELIVER
    consumer: int
    tag: int
    redeliveries: int
    redelivered: bool
    published_ms: int
    bitmap: bytes
    dead: bytes
    """msgpack of `ciphermq.protocol.topology.DeadInfo`; empty outside dead-letter queues."""
    sealed: Sealed


class AckFrame(msgspec.Struct, frozen=True):
    TYPE: ClassVar = FrameType.ACK
    number: int
    tag: int
    bitmap: bytes


# --- msgpack --------------------------------------------------------------------------------


class Packed(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """Base of all frames whose body is a msgpack map."""


FIRST_TRANSIENT_TAG: Final = 1 << 62
"""The tags of transient deliveries begin here, far above those of any engine."""

LARGEST_NUMBER: Final = (1 << 64) - 1
"""The largest integer of msgpack. It stands for any larger CRL number, which can have 160 bits."""


class Hello(Packed, frozen=True):
    """First frame of each side. The client sends its own first."""

    TYPE: ClassVar = FrameType.HELLO
    version: int = 2
    software: str = ""
    now_ms: int = 0
    """The sender's clock, so that a wrong one is reported at once."""
    heartbeat_ms: int = 20_000
    max_plaintext: int = 0
    """Server only: the plaintext of the largest batch that it takes; 0: `COMMON_PLAINTEXT`."""
    max_publish_window: int = 0
    """Server only: how many unconfirmed batches it allows."""
    guarantees: dict[str, bool] = {}
    """Server only: the engine's guarantees."""
    crl_number: int = 0
    """Server only: the number of the newest CRL, up to `LARGEST_NUMBER`."""
    client: str = ""
    """Server only: the client id in the client's certificate."""
    max_payload: int = 0
    """Server only: the largest payload in bytes, for a server with the guarantee `payloads`."""
    audit_head: TrailHead | None = None
    """Server only: the newest entry of its audit trail on disk. The client may then request later
    ones with AUDIT_HEAD."""
    takes_crls: dict[str, int] = {}
    """Server only: the number of its CRL for each CA whose newer CRL it takes with CRL_PUT. A CA
    is the first 16 hexadecimal digits of the SHA-256 of its certificate."""
    takes_alerts: bool = False
    """Server only: whether it knows ALERTS."""
    takes_updates: bool = False
    """Server only: whether it knows UPDATE."""
    takes_pauses: bool = False
    """Server only: whether it knows PAUSE."""
    takes_dead_ids: bool = False
    """Server only: whether it knows DEAD_READ, DEAD_REDRIVE and DEAD_DROP."""
    takes_transient: bool = False
    """Server only: whether it passes transient batches on without storing them."""
    store_id: str = ""
    """Server only: changes when the broker has lost its queues or its key records as a whole."""
    awaits_records: bool = False
    """Server only: it has lost this client's key record, or that of one of its groups."""
    takes_renewals: bool = False
    """Server only: whether it knows RENEWAL_ASK, RENEWAL_LIST and RENEWAL_PUT."""
    renews_only: bool = False
    """Client only: it wants only CRLs and renewals, which a server allows after an expiry too."""
    takes_repeats: bool = False
    """Client only: whether a DELIVER may omit a sealed batch that the client has just received."""
    has_other_servers: bool = False
    """Client only: it has further addresses to try, so a server that is cut off refuses it."""


class Ok(Packed, frozen=True):
    TYPE: ClassVar = FrameType.OK
    request: int
    result: Any = None
    """Plain msgpack values, described at each request."""
    ack_timeout_ms: int | None = None
    """Answers CONSUME: the queue's acknowledgement timeout, so that the client can extend it in
    time."""
    max_tries: int | None = None
    """Answers CONSUME: the queue's limit of delivery attempts, for a client that stores messages
    before it handles them."""
    switches: int | None = None
    """Answers CONSUME, on an engine with exact counts: the queue's `switches` before this consumer,
    less one if it had others then. One more is this consumer's own."""
    consumed_ms: int = 0
    """Answers CONSUME: consumers that `switches` doesn't count may have had what was published
    until then."""
    now_ms: int = 0
    """Answers CONSUME: the broker's time, which tells the waiting batches from later ones."""


class Error(Packed, frozen=True):
    """Refuses a request; with request 0 it is the reason why the connection closes."""

    TYPE: ClassVar = FrameType.ERROR
    request: int = 0
    code: str = "internal"
    message: str = ""


class Return(Packed, frozen=True):
    """Publish `seq` is refused; later ones are refused until one is flagged `restart`."""

    TYPE: ClassVar = FrameType.RETURN
    seq: int
    code: str
    message: str = ""
    maybe_stored: bool = False
    """Without it, this publish is in no queue."""


class Dropped(Packed, frozen=True):
    """From the server: these messages of a transient batch were not acked, and never will be."""

    TYPE: ClassVar = FrameType.DROPPED
    batch_id: bytes
    bitmap: bytes
    code: str
    message: str = ""


class Nack(Packed, frozen=True):
    """Requeue messages, or without `requeue` dead-letter them. OK: None, once durable."""

    TYPE: ClassVar = FrameType.NACK
    request: int
    tag: int
    bitmap: bytes = b""
    requeue: bool = True
    reason: str = "rejected"
    detail: str = ""
    delay_ms: int | None = None
    """With `requeue`: delay before the next delivery. None: the usual back-off."""
    tried: bool = True
    """With `requeue`: whether this counts as a delivery attempt."""


class MessageRoute(Packed, frozen=True):
    """Where a message goes, as in a batch's header."""

    exchange: str = ""
    routing_key: str = ""
    receivers: tuple[str, ...] = ()
    size: int = 0
    """The bytes of its payload, if they are known."""


class Declare(Packed, frozen=True):
    """Declare a queue or an exchange. OK: None, but see `reuse`."""

    TYPE: ClassVar = FrameType.DECLARE
    request: int
    queue: dict[str, Any] | None = None
    """Members of `QueueSpec` except `owner` and `inbox`, which the server decides."""
    exchange: dict[str, Any] | None = None
    route: MessageRoute | None = None
    """Only in the declaration of a payload's chunk queue: where the payload's manifest will go. The
    server refuses now what it would refuse then."""
    reuse: bool = False
    """Only for a reply queue: the server may answer with the name of an unused one instead."""


class Update(Packed, frozen=True):
    """Change properties of a queue. Only for a server whose HELLO had `takes_updates`. OK: None."""

    TYPE: ClassVar = FrameType.UPDATE
    request: int
    queue: str
    properties: dict[str, Any] | None = None
    """New values for some of `ciphermq.protocol.topology.QUEUE_PROPERTIES`; nil: the default."""


class Delete(Packed, frozen=True):
    """OK: number of messages that were in the queue."""

    TYPE: ClassVar = FrameType.DELETE
    request: int
    queue: str | None = None
    exchange: str | None = None
    if_empty: bool = False
    if_unused: bool = False
    reuse: bool = False
    """Only for a reply queue: the server may keep it for a later DECLARE with `reuse`."""


class Bind(Packed, frozen=True):
    TYPE: ClassVar = FrameType.BIND
    request: int
    exchange: str
    queue: str
    routing_key: str = ""


class Unbind(Packed, frozen=True):
    TYPE: ClassVar = FrameType.UNBIND
    request: int
    exchange: str
    queue: str
    routing_key: str = ""


class Consume(Packed, frozen=True):
    """OK: the consumer's number (int)."""

    TYPE: ClassVar = FrameType.CONSUME
    request: int
    queue: str
    name: str = ""
    credit: int = 0
    instance: str = ""
    """Identifies one receiver across all its connections."""
    shares: bool = False
    """The receiver wants few messages at a time, and leaves the rest of a batch to other
    receivers."""
    exclusive: bool = False
    """The consumer must have the queue to itself. Only for a broker with that guarantee."""


class Cancel(Packed, frozen=True):
    """End deliveries to this consumer. OK: None."""

    TYPE: ClassVar = FrameType.CANCEL
    request: int
    consumer: int
    release: bool = False
    """Also requeue its unacked messages, without counting a delivery attempt: for a receiver that
    stops."""


class Cancelled(Packed, frozen=True):
    """From the server: it has ended the consumer."""

    TYPE: ClassVar = FrameType.CANCELLED
    consumer: int
    code: str
    message: str = ""


class Credit(Packed, frozen=True):
    """Has no answer."""

    TYPE: ClassVar = FrameType.CREDIT
    consumer: int
    messages: int


class Fetch(Packed, frozen=True):
    """DELIVER frames with consumer 0, then OK: number of messages delivered (int)."""

    TYPE: ClassVar = FrameType.FETCH
    request: int
    queue: str
    messages: int = 1


class ReadPiece(Packed, frozen=True):
    """OK: a chunk (a sealed batch) of the payload that a manifest describes.

    The chunk stays stored.
    """

    TYPE: ClassVar = FrameType.READ_PIECE
    request: int
    tag: int
    """The manifest's delivery, which this connection has not settled."""
    piece: int
    """The chunk's number, from 1."""


class Purge(Packed, frozen=True):
    """OK: number of messages removed (int)."""

    TYPE: ClassVar = FrameType.PURGE
    request: int
    queue: str


class Peek(Packed, frozen=True):
    """OK: list of maps, one for each batch, with what is visible without a key."""

    TYPE: ClassVar = FrameType.PEEK
    request: int
    queue: str
    batches: int = 10
    start: tuple[int, int, int] | None = None
    """How many batches to skip, and then how many maps of the next batch, which has one for each
    reason of its dead letters. The third number is that batch's place, or 0 if it is unknown. With
    a `start`, each map has the one after it as `next`."""


class Redrive(Packed, frozen=True):
    """OK: number of messages moved (int). `queue` is the dead-letter queue; None `messages`:
    all."""

    TYPE: ClassVar = FrameType.REDRIVE
    request: int
    queue: str
    messages: int | None = None


class Pause(Packed, frozen=True):
    """Stop or resume a queue's deliveries. Only for a server with `takes_pauses`. OK: None."""

    TYPE: ClassVar = FrameType.PAUSE
    request: int
    queue: str
    paused: bool


class DeadRead(Packed, frozen=True):
    """OK: a map as for PEEK of the batch that has this dead letter, with its `sealed` bytes."""

    TYPE: ClassVar = FrameType.DEAD_READ
    request: int
    queue: str
    broker_id: bytes
    """The id of the sealed batch plus the message's index in it: 16 bytes."""


class DeadRedrive(Packed, frozen=True):
    """Redrive one dead letter. OK: None.

    This is no member of REDRIVE, because an older server would ignore it and move all of them.
    """

    TYPE: ClassVar = FrameType.DEAD_REDRIVE
    request: int
    queue: str
    broker_id: bytes


class DeadDrop(Packed, frozen=True):
    """Delete one dead letter. OK: None."""

    TYPE: ClassVar = FrameType.DEAD_DROP
    request: int
    queue: str
    broker_id: bytes


class List(Packed, frozen=True):
    """OK: list of maps. `what`: queues, exchanges, bindings, consumers, connections."""

    TYPE: ClassVar = FrameType.LIST
    request: int
    what: str
    prefix: str = ""
    offset: int = 0
    exact: bool = False
    """Only the queue whose name is `prefix`. Older brokers ignore it."""
    sealed_since_ms: int | None = None
    """Adds `oldest_sealed_ms` and `sealed_complete` to each queue's map, for the batches that were
    sealed from this time on. Older brokers add neither."""


class Status(Packed, frozen=True):
    """OK: a map of maps: server, engine, journal, catalog, log."""

    TYPE: ClassVar = FrameType.STATUS
    request: int


class Trace(Packed, frozen=True):
    """OK: a map of the batch's metadata, or the 1.x message's, or None."""

    TYPE: ClassVar = FrameType.TRACE
    request: int
    batch_id: bytes = b""
    message_id: str = ""
    """A 1.x message's id, instead of a batch's."""


class Page(Packed, frozen=True):
    """OK: a map with the ``address`` of the broker's page for operators, and a ``token`` that
    admits a browser as this client, once."""

    TYPE: ClassVar = FrameType.PAGE
    request: int


class KeyPut(Packed, frozen=True):
    """A signed key record of the client itself, or the record of a group that it owns. Also makes
    the inbox queue, or the group's queue. OK: None."""

    TYPE: ClassVar = FrameType.KEY_PUT
    request: int
    record: bytes
    group: str = ""
    """The group's name; empty: it is the client's own record."""
    replaces: int = 0
    """The version of the group's record that this one was made from; 0: none."""


class KeyGet(Packed, frozen=True):
    """OK: the newest record of a client or group (bytes)."""

    TYPE: ClassVar = FrameType.KEY_GET
    request: int
    client: str
    awaited: bool = False
    """The answer for a record that the broker has lost is to be `unavailable`, not `not-found`."""
    revoked_ms: int = 0
    """The date of the latest revocation that the client knows. The answer for a group's record from
    before it is to be `unavailable` if a restore has brought that record back."""
    known: bytes = b""
    """The SHA-256 of the record that the client has. If that is the newest, the answer is empty.
    Older brokers ignore this."""


class CrlGet(Packed, frozen=True):
    """OK: the newest CRL (DER bytes)."""

    TYPE: ClassVar = FrameType.CRL_GET
    request: int
    known: tuple[bytes, ...] = ()
    """The SHA-256 of each CRL that earlier answers had. The answer is then another CRL that the
    broker uses or has set aside, if there is one. Older brokers ignore this."""
    only_new: bool = False
    """The answer is to be empty if all CRLs are `known`. Older brokers ignore this."""


class CrlPut(Packed, frozen=True):
    """Only for a server whose HELLO had `takes_crls`. OK: whether the CRL was newer (bool)."""

    TYPE: ClassVar = FrameType.CRL_PUT
    request: int
    crl: bytes


class RenewalAsk(Packed, frozen=True):
    """Leave the client's signed request for its next certificate. OK: a `RenewalAnswer`."""

    TYPE: ClassVar = FrameType.RENEWAL_ASK
    request: int
    signed: bytes


class RenewalAnswer(msgspec.Struct, frozen=True):
    certificates: bytes = b""
    """The client's newer certificates in PEM, if the CA has published any."""
    refusal: str = ""
    """Why the CA has refused its last request."""


class RenewalList(Packed, frozen=True):
    """Only for the CA's own command. OK: a `RenewalPage`."""

    TYPE: ClassVar = FrameType.RENEWAL_LIST
    request: int
    after: str = ""


class RenewalPage(msgspec.Struct, frozen=True):
    requests: tuple[bytes, ...] = ()
    last: str = ""
    """The next page's `after`; empty: this is the last page."""
    answers: tuple[bytes, ...] = ()
    """The CA's last answers to these holders, which it may have forgotten in a restore."""


class RenewalPut(Packed, frozen=True):
    """Only for the CA's own command: its certificates for a holder, or its refusal. OK: None."""

    TYPE: ClassVar = FrameType.RENEWAL_PUT
    request: int
    holder: str
    certificates: bytes = b""
    refusal: str = ""


class CheckAccess(Packed, frozen=True):
    """OK: a map of `allowed` (bool), `reason` and `rule` (str): a rule that would allow it, if
    any."""

    TYPE: ClassVar = FrameType.CHECK_ACCESS
    request: int
    client: str
    action: str
    """``publish``, ``consume``, ``configure``, ``purge``, ``peek``, ``dead-letter`` or
    ``administer``."""
    object: str
    """``queue:NAME``, ``exchange:NAME`` or ``broker``."""


CLIENT_ALERTS: Final = ("state_directory", "mount", "key_retention", "key_service")
"""The names that ALERTS can have. A server ignores others."""


class Alerts(Packed, frozen=True):
    """All that needs a person at this client now, for the server's metrics. Only for a server whose
    HELLO had `takes_alerts`. OK: None."""

    TYPE: ClassVar = FrameType.ALERTS
    request: int
    names: list[str] = []


class AuditHead(Packed, frozen=True):
    """Only for a server whose HELLO had `audit_head`. OK: the current head of its audit trail."""

    TYPE: ClassVar = FrameType.AUDIT_HEAD
    request: int


class Ping(Packed, frozen=True):
    """OK: None. Either side may send it."""

    TYPE: ClassVar = FrameType.PING
    request: int


class Reconnect(Packed, frozen=True):
    """From the server: open a new connection, then close this one."""

    TYPE: ClassVar = FrameType.RECONNECT
    reason: str = ""
    now_ms: int = 0
    """The server's time, if its clock was corrected since its HELLO."""


class Close(Packed, frozen=True):
    """This side sends no more frames. The other settles what it must, then closes too."""

    TYPE: ClassVar = FrameType.CLOSE
    reason: str = ""
    code: str = ""


Request = (
    Nack
    | Declare
    | Update
    | Delete
    | Bind
    | Unbind
    | Consume
    | Cancel
    | Fetch
    | ReadPiece
    | Purge
    | Peek
    | Redrive
    | Pause
    | DeadRead
    | DeadRedrive
    | DeadDrop
    | List
    | Status
    | Trace
    | KeyPut
    | KeyGet
    | CrlGet
    | CrlPut
    | RenewalAsk
    | RenewalList
    | RenewalPut
    | CheckAccess
    | AuditHead
    | Page
    | Alerts
    | Ping
)
Frame = (
    PublishFrame
    | ConfirmFrame
    | DeliverFrame
    | AckFrame
    | Hello
    | Ok
    | Error
    | Return
    | Dropped
    | Credit
    | Cancelled
    | Reconnect
    | Close
    | Request
)
