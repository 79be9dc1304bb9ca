"""The core's limits, each with its reason.

A limit with one user is defined above that user, and an extension defines its own.
Sizes are bytes, times are seconds unless the name says otherwise.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
DAY: Final = 86_400

# --- the sealed batch -----------------------------------------------------------------------

MAX_BATCH_MESSAGES: Final = 1024
"""A message's index in its batch has ten bits of the message id."""

COMMON_PLAINTEXT: Final = 1 * MIB
"""All messages of a batch with their framing, as far as every release can open it. At this size the
cost of sealing and signing is small beside that of the bytes, and both ends can hold a few dozen
batches in memory."""

MAX_RECEIVERS: Final = 32
"""Each needs a wrap of its own, 1.2 kB with ML-KEM. Send to more receivers in several batches."""

MAX_CHAIN: Final = 4 * KIB
"""The sender's certificate chain. Two P-384 certificates have about 1.5 kB."""

MAX_SIGNATURE: Final = 160
"""A DER ECDSA signature on P-521 has at most 139 bytes."""

MAX_NAME: Final = 255
"""Names of exchanges and queues, and routing keys. AMQP's short strings have the same limit."""

MAX_CLIENT_ID: Final = 64
"""X.520 allows no more characters in a certificate's CN."""

MAX_HEADER_P: Final = 4 * KIB
"""32 client ids always fit, or 23 group names of the greatest length. Released programs enforce
it."""

MAX_PROPERTIES: Final = 16 * KIB
"""One message's headers and content type, encoded."""

MAX_HEADERS: Final = 100
"""Headers of one message. Most HTTP servers allow the same number."""

MAX_PLAINTEXT: Final = COMMON_PLAINTEXT + MAX_PROPERTIES + KIB
"""A batch's plaintext at most: a message of 1 MiB fits with all its headers. Peers that don't state
this limit take only `COMMON_PLAINTEXT`."""

MAX_SEALED: Final = MAX_PLAINTEXT + 16 + MAX_HEADER_P + MAX_RECEIVERS * 1200 + MAX_CHAIN + 1024
"""A whole sealed batch, in a PUBLISH frame or a journal record."""

CLOCK_SKEW: Final = 300
"""How far the clocks of two machines may differ."""

# --- key records and certificates ------------------------------------------------------------

KEY_RECORD_LIFETIME: Final = 365 * DAY
"""How long others can send to a client that is offline. A key record also ends with its
certificate."""

KEY_RECORD_RENEWAL: Final = 15 * DAY
"""A connected client signs a new record when it would be valid for this much longer than the
last."""

KEY_RECORD_WARNING: Final = 14 * DAY
"""How long before a record's end senders log a warning. A connected client renews it earlier."""

MAX_KEY_RECORD_LIFETIME: Final = 365 * DAY
"""No longer than a certificate."""

MAX_KEY_RECORD: Final = 16 * KIB
"""A record is a public key (1,216 bytes with ML-KEM), a certificate chain and a signature."""

GROUP_RECORD_DAYS: Final = 30
"""How long a group's record is valid, unless its owner says otherwise. A hostile broker can hide
the removal of a member for so long."""

MAX_GROUP_MEMBERS: Final = 256
"""The group's secret is encrypted for each, 1.2 kB with ML-KEM."""

MAX_GROUPS: Final = 256
"""Groups that one client can have at a broker, without deleted ones: their records take 100 MB at
most."""

MAX_FORMER_KEYS: Final = 1024
"""Former keys in a group's record. Each removal of members adds one: with one a week these last for
20 years."""

MAX_GROUP_CERTIFICATES: Final = 1024
"""Certificates in a group's record: those that its members have had since its last new key. With
more, it gets a new key."""

MAX_GROUP_RECORD: Final = 384 * KIB
"""256 members take 320 kB, the former keys 34 kB, the certificates 20 kB, the rest 6 kB."""

MAX_GROUP_FILE: Final = 2 * MAX_GROUP_RECORD
"""The same as text, in the directory of the group's owner."""

MAX_KEY_FILE: Final = 64 * KIB
"""A private key's file on a client's machine has a few hundred bytes."""

MAX_TRUST_FILE: Final = 16 * MIB
"""What an identity has learnt about other clients: about 150 bytes each, so 100,000 of them."""

MAX_IDENTITY_FILE: Final = 32 * MIB
"""An exported identity with keys, revocation list and trust file in base64. It is read before its
content can be verified, so it must fit in memory several times."""

MAX_IDENTITY_PARTS: Final = 1024
"""Files in an exported identity: about a dozen, and one for each sealing key."""

MAX_SCRYPT_MEMORY: Final = 1024 * MIB
"""Memory for opening a file with a passphrase, eight times what our own files need. A file from
somebody else must not take all memory."""

MAX_SCRYPT_PASSES: Final = 16
"""The same for time: at most this many passes over that memory."""

MAX_PBKDF2_LOG: Final = 24
"""The same for files of FIPS 140 mode: 2 to this power rounds, 16 times what our own need."""

MAX_SIGNERS: Final = 1024
"""Certificates that are remembered as verified, 2 kB each."""

AUTHORITY_LIFETIME: Final = 10 * 365 * DAY
"""Replacing an authority means a visit to every client, and its key signs little and stays
offline."""

CERTIFICATE_LIFETIME: Final = 365 * DAY
"""Long enough to renew by hand, and short enough that nobody forgets how."""

CERTIFICATE_WARNING: Final = 30 * DAY
"""How long before a certificate's end the warnings begin."""

AUTHORITY_WARNING: Final = 180 * DAY
"""The same for an authority, which takes longer to replace."""

CRL_LIFETIME: Final = CERTIFICATE_LIFETIME + 30 * DAY
"""How long a revocation list is valid at least, unless the operator sets another time. A
certificate that is issued within 30 days of the list ends before the list does, so an unattended
deployment works as long as its certificates."""

CRL_WARNING: Final = 10 * DAY
"""How long before a list's end the warnings begin. For lists of a few days, in the last third of
their time."""

MAX_CRL: Final = 4 * MIB
"""About 100,000 revoked certificates."""

MAX_PASSED_CRL: Final = 8 * KIB
"""A revocation list that a client sends inside a batch: some 150 revoked certificates. In base64 it
leaves a third of `MAX_PROPERTIES` for the first message's own headers."""

# --- hardware tokens ---------------------------------------------------------------------------

TOKEN_TIMEOUT: Final = 30.0
"""For one operation on a token and those that wait before it. RSA-4096 takes seconds on a smart
card."""

TOKEN_KEY_TIMEOUT: Final = 600.0
"""For making a key on a token. An RSA key takes a smart card minutes."""

TOKEN_POLL: Final = 2.0
"""How often the client looks for a token that was removed."""

TOKEN_SESSION_KEYS: Final = 64
"""Session keys that a client with a token keeps in memory for redeliveries. Each one more is a
secret outside the token."""

TOKEN_SESSION_KEY_LIFETIME: Final = 120.0
"""How long it keeps them. A redelivery after a lost connection or a nack comes within
`NACK_BACKOFF_MOST`."""

MAX_TOKEN_KEY_ID: Final = 64
"""Bytes of a key's id on a token. Tools use one or two, or a hash of 20 to 32."""

MAX_PIN: Final = 64
"""Bytes of a PIN. Smart cards allow 6 to 16 characters."""

# --- CipherMQ 1.x ---------------------------------------------------------------------------

MAX_V1_MESSAGE: Final = 1 * MIB
"""One 1.x message as JSON, so three quarters of that as text. It fits where a batch does."""

MAX_V1_ID: Final = 255
"""The id of a 1.x message, which PostgreSQL has in an index. 1.x clients make ids of about 40
characters."""

MAX_V1_BATCH: Final = 20_000
"""Messages in one ``publish_batch``: the largest batch in the published measurements of 1.x."""

MAX_LINE: Final = 4 * KIB
"""A line of the 1.x protocol without a message: three names, or a key."""

V1_WINDOW: Final = 1000
"""Messages that a 1.x consumer may have before it acks any. The 1.x protocol has no setting for
it."""

MAX_V1_COMMANDS: Final = 1000
"""Commands of one 1.x connection that wait for their turn or their answer. The server reads no more
until some are done. 1.x clients send 100 at a time."""

KEEPALIVE_IDLE: Final = 30
"""Silence until TCP sends a keepalive on a 1.x connection. The 1.x protocol has no heartbeat, and
what a dead client holds must return to its queue."""

KEEPALIVE_INTERVAL: Final = 10
"""Time between two such keepalives."""

KEEPALIVE_COUNT: Final = 3
"""Unanswered keepalives until the connection counts as lost."""

MAX_BATCH_LINE: Final = 12 * MIB
"""A ``publish_batch`` with `MAX_V1_BATCH` small messages."""

MAX_REASON: Final = 500
"""Characters of an error in the 1.x protocol. With an id it fits a line in any script."""

# --- frames and connections ------------------------------------------------------------------

MAX_REQUEST_FRAME: Final = 32 * KIB
"""A client's request: names and numbers, or a key record with its chain."""

MAX_ANSWER_FRAME: Final = MAX_CRL + 64 * KIB
"""The broker's answer. The largest is the revocation list."""

MAX_LISTING: Final = 1000
"""Rows in the answer to one LIST, so that it fits a small frame. A client asks for the next
page."""

MAX_FRAME: Final = MAX_SEALED + 64 * KIB
"""PUBLISH and DELIVER: a sealed batch and the fields before it."""

READ_BUFFER: Final = 64 * KIB
"""Shared by all connections of an event loop. One read brings up to twenty batches of one message,
and little of a large batch has to be copied."""

NETWORK_BUFFER: Final = 256 * KIB
"""Shared likewise, for one read of encrypted bytes from the network."""

KEPT_MEMORY: Final = 16 * MIB
"""Half of the freed memory that a process keeps for its next batches instead of giving it back to
the system."""

HANDSHAKE_TIMEOUT: Final = 10.0
"""For TLS, and then for HELLO. A silent peer holds a descriptor no longer than this."""

FRAME_TIMEOUT: Final = 60.0
"""From a frame's first byte to its last. A peer that sends one byte a second is disconnected."""

HEARTBEAT: Final = 20.0
"""Silence until a side sends PING. After three times as much it closes the connection."""

WRITE_STALL_TIMEOUT: Final = 60.0
"""A peer that reads nothing for this long is disconnected, and its deliveries return to their
queues."""

LINGER: Final = 2.0
"""How long a side waits for the other's CLOSE after its own. Closing a socket with unread bytes
resets the connection, and the last frames would be lost."""

WRITE_HIGH_WATER: Final = 4 * MIB
"""Unsent bytes above which a connection gets no more deliveries. A few batches keep a fast network
busy."""

MAX_UNTAKEN: Final = 16 * MIB
"""Unsent bytes above which the broker reads nothing more from a client. A request has twenty bytes
and its answer may have a million, so a client that doesn't read could otherwise take any amount of
memory."""

LISTEN_BACKLOG: Final = 4096
"""Connections that the kernel queues until they are accepted. Linux allows 4096 at most."""

TRUST_POLL: Final = 5.0
"""How often a broker checks whether its certificate, key, authority or revocation list was
replaced. That costs five system calls."""

SHARED_LIST_POLL: Final = 1.0
"""How often a broker compares its revocation lists with those in PostgreSQL. That costs one
statement, which returns no row while nothing changes."""

EXPEL_SLICE: Final = 64
"""Connections that are checked against new certificate files before the event loop goes on. Each
takes 2 µs, or 0.4 ms when the authority was replaced."""

MAX_HANDSHAKES: Final = 512
"""Connections whose ClientHello is answered and whose TLS handshake is not finished. Further ones
wait, and take the places of those that stall."""

MAX_CONNECTIONS: Final = 10_000
"""Each has a descriptor and TLS buffers."""

DESCRIPTOR_RESERVE: Final = 160
"""Open files that are not for connections: 64 segments that are being read, those that are being
written, the catalog, logs, listening sockets, and connections that are being refused."""

MAX_CONNECTIONS_PER_CLIENT: Final = 256
"""One client must not take the descriptors of all others."""

MAX_REQUESTS_IN_WORK: Final = 256
"""Requests of one connection in work. Above it the broker reads nothing more from the connection
until half of them are answered."""

MAX_PENDING_BYTES: Final = 64 * MIB
"""Published bytes that are not yet on disk, of all connections. Above it the broker doesn't read
from publishers. This is eight groups, and a fast disk needs about 10 ms for each."""

MAX_HELD_BATCHES: Final = 65_536
"""Unsettled batches of one connection. It gets no more above that, whatever its credit, so a client
that never acks can't have a whole queue in the broker's memory."""

MAX_CONSUMERS_PER_CONNECTION: Final = 256
"""Each takes memory in the broker. For more, open another connection."""

TLS_RECORDS_BEFORE_RECONNECT: Final = 1 << 23
"""Half of the 2**24.5 records at which AES-GCM reaches its confidentiality limit (RFC 8446 section
5.5). Python's ssl has no key update, so the connection is replaced."""

# --- delivery ---------------------------------------------------------------------------------

DEDUP_WINDOW: Final = 600.0
"""How long the broker recognises a repeated batch. No client retries one for longer."""

MAX_DEDUP_ENTRIES: Final = 1_000_000
"""1,600 batches a second over the whole window."""

MAX_TRIES: Final = 20
"""With back-off these take about ten minutes, enough for a restart of what the receiver needs."""

ACK_TIMEOUT: Final = 300.0
"""How long a delivered batch waits for an ack before it is delivered again. Each ack of a part
restarts it."""

NACK_BACKOFF_FIRST: Final = 1.0
"""How long a message waits after its first try. Each further try doubles it."""

NACK_BACKOFF_MOST: Final = 60.0
"""The longest such wait."""

SHARED_BYTES: Final = 1 * MIB
"""When consumers with little credit share a batch, each delivery has the whole batch. All of these
deliveries together have at most this many bytes; otherwise the parts are larger."""

LOSSES_BEFORE_SUSPECT: Final = 3
"""Consumers that may be lost with a message before it is delivered apart from others. Restarts and
bad networks lose some, too."""

SUSPECTS_TOGETHER: Final = 32
"""Messages that are then delivered together first, and afterwards one by one. So a batch of 1024
with one bad message is delivered some 64 times, not 1024 times."""

LATE_DELIVERIES: Final = 4096
"""Deliveries of a connection that have timed out and can still be acknowledged, as long as no other
consumer got them."""

BLAMED_DELIVERIES: Final = 32
"""Of all deliveries of a lost consumer, the oldest ones that it may have been working on."""

MISSING_DELIVERIES: Final = 1024 * BLAMED_DELIVERIES
"""Deliveries of lost consumers that may come back. Beyond that number, those that were lost first
count as dead."""

SUSPECT_WATCH: Final = 10.0
"""How long a consumer gets nothing beside a message that may crash it. Most crashes come at once,
and long work must not keep the consumer from other messages."""

LOSSES_BEFORE_PAUSE: Final = 6
"""From this many losses on, messages behind such a message can overtake it. Random crashes rarely
hit one message so often."""

SUSPECT_PAUSE: Final = 1.0
"""How long that message then waits after each loss."""

MAX_PUT_OFF: Final = 1 * DAY
"""The longest delay that a receiver can choose for a message that it gives back."""

MAX_DELAY: Final = 365 * DAY
"""The longest delay that a sender can choose for a message: no longer than a certificate."""

DEFAULT_PREFETCH: Final = 4096
"""Messages that a consumer gets before it acks any: a few full batches."""

MAX_CREDIT: Final = 1 << 31
"""Fits the protocol's integers with room for additions."""

MAX_PUBLISH_WINDOW: Final = 64
"""Unconfirmed batches of one connection: 64 MiB at most."""

MAX_QUEUE_MESSAGES: Final = 100_000_000
"""For queues without a limit of their own. Most disks are full earlier."""

MAX_QUEUE_BYTES: Final = 1 << 44
"""16 TiB, for queues without a limit of their own. The largest payload must fit."""

MAX_QUEUES: Final = 100_000
"""Each is in every snapshot, so in every segment of the journal."""

MAX_EXCHANGES: Final = 10_000
"""As for queues."""

MAX_BINDINGS: Final = 200_000
"""As for queues, two for each."""

MAX_TARGETS: Final = 1024
"""Queues that one publish may go to. Its journal record names all of them."""

MAX_QUEUE_TTL: Final = 365 * DAY
"""The longest time to live and ack time-out that a queue can have."""

MAX_QUEUE_TRIES: Final = 1_000_000
"""The most tries that a queue can allow. With back-off they take two years."""

MAX_DEAD_REASON: Final = 64
"""Characters of a dead letter's reason, which is an error's code."""

MAX_DEAD_REASONS: Final = 32
"""Reasons that are counted apart: more than a broker has itself, and few enough for a chart."""

MAX_DEAD_DETAIL: Final = 512
"""Characters of its detail, which stays in memory as long as the dead letter is there."""

MAX_PEEK: Final = 100
"""Batches in the answer to one PEEK. Each is read from disk."""

REPLY_QUEUE_UNUSED: Final = 600
"""Seconds after which a queue for replies that nobody consumes is deleted: a client that has lost
its connection is back by then."""

MAX_ACCESS_DECISIONS: Final = 16_384
"""Answers of the access rules that are remembered: what clients do, they do again."""

# --- large payloads ---------------------------------------------------------------------------

MAX_PAYLOAD: Final = 1 << 40
"""1 TiB, unless the broker's settings say less. Its index takes 1 GB of the broker's memory."""

PAYLOAD_PIECE: Final = MIB
"""Bytes of a piece, which is the only message of a batch. Half of it would take a tenth more of the
processors' time, since each piece is sealed and signed."""

PAYLOADS_AT_ONCE: Final = 16 * MIB
"""A sender sends so many bytes of payloads from memory at the same time, or one larger payload. The
first megabytes keep sender and broker busy; the rest is for payloads of different sizes."""

PAYLOAD_IN_MEMORY: Final = 64 * MIB
"""A receiver's `max_payload`: what every machine has to spare. Larger payloads go to files."""

UPLOAD_RECORD: Final = 30 * DAY
"""How long a sender remembers a file that it has not finished. The broker has deleted it before."""

PAYLOAD_IDLE: Final = 7 * DAY
"""How long the broker keeps a payload that its sender has not finished and doesn't continue: a
machine may be off over a long weekend."""

# --- the journal ------------------------------------------------------------------------------

SEGMENT_SIZE: Final = 64 * MIB
"""What compaction has to copy at most before it can delete a file."""

JOURNAL_RESERVE: Final = 128 * MIB
"""Preallocated, so that acks and compaction can go on when the disk is full."""

MAX_GROUP: Final = 8 * MIB
"""Payload bytes in one group. A fast disk needs about 10 ms for it, and confirms wait that long."""

ACK_WAIT: Final = 0.01
"""How long the broker keeps an ack to write it together with a new batch: longer than large batches
take to follow each other. A sync for each ack would delay the batches. Acks that a receiver waits
for are written at once: when it is closed, and those of CipherMQ 1.x."""

FRESH_PAYLOADS: Final = 32 * MIB
"""Payloads in memory that were just written, for consumers that wait for them. Older ones are read
from disk."""

RESIDENT_BATCHES: Final = 16_384
"""Waiting batches at the head of a queue that stay in memory, 9 MB. What waits behind them goes to
the disk, in pages."""

PAGE_BATCHES: Final = 1024
"""Batches in a page. Writing or reading one takes 2 ms of the event loop's time."""

PAGE_FILE: Final = 64 * MIB
"""A file with pages, about a thousand. It can be deleted when none of them is needed any more."""

CHECKPOINT_RECORDS: Final = 65_536
"""Records of the journal between two checkpoints. A start replays them in about half a second."""

READ_AHEAD: Final = 2 * MIB
"""Payloads that are being read for one consumer: a few large batches, or a thousand small ones."""

# --- the catalog and the logs -----------------------------------------------------------------

MAX_PENDING_METADATA: Final = 65_536
"""Batches whose metadata is not written yet, about 30 MB: a minute of a fast broker with a stalled
disk. The metadata of more is lost and counted; the batches themselves are safe."""

METADATA_FLUSH: Final = 0.25
"""How long metadata is collected, so that most batches take one write."""

METADATA_PRUNE: Final = 600.0
"""How often the broker deletes old metadata."""

DATABASE_TIMEOUT: Final = 10.0
"""For one statement, or one attempt to connect."""

DATABASE_ROWS: Final = 1000
"""Rows of metadata in one statement, which takes some milliseconds of the event loop's time."""

WAITING_METADATA: Final = 64 * MIB
"""Notes on 1.x messages in a file, until PostgreSQL has them. `MAX_PENDING_METADATA` rows need
less."""

DATABASE_GRACE: Final = 10.0
"""How long a note about a 1.x message waits for the message's row, which is written a moment
later."""

LOG_QUEUE: Final = 10_000
"""Log lines that wait for a slow disk or terminal. More are dropped and counted."""

LOG_NOTES: Final = 65_536
"""The same for lines about single messages: one second at full speed, 30 MB at most."""

LOG_CHUNK: Final = 1024
"""Lines about messages that the log's thread gets at a time: a millisecond of its work."""

LOG_FLUSH: Final = 0.1
"""How long fewer such lines wait."""

# --- metrics, health checks and the page ------------------------------------------------------

HTTP_CONNECTIONS: Final = 128
"""At a time; for a further one the oldest ends. A browser has six, a scraper one."""

HTTP_TIMEOUT: Final = 10.0
"""For a request, its answer and the client to take it: what stalls has its place taken away."""

HTTP_HEAD: Final = 16 * KIB
"""A request's first line and headers: browsers send less than 2 KiB."""

HTTP_METRIC_QUEUES: Final = 10_000
"""Queues that have metrics by name: Prometheus keeps every series for weeks. The sums have all."""

HTTP_METRIC_SLICE: Final = 250
"""Queues whose metrics are written in one go: less than 2 ms in which no message moves."""

HTTP_HISTORY: Final = 360
"""Figures that the page's charts have of each line."""

HTTP_HISTORY_STEP: Final = 10.0
"""Seconds between them: an hour in all."""

HTTP_ROWS: Final = 200
"""Of a table on the page: more than anybody reads; the others are searched for by name."""

HTTP_FIRST: Final = 20
"""Batches of a queue that the page shows, the oldest ones."""

HTTP_LINK_LIFETIME: Final = 300.0
"""For the link of `ciphermq page` to be opened, by hand on another machine at worst."""

HTTP_LOGIN_LIFETIME: Final = 12 * 3600.0
"""An administrator's login on the page: a working day."""

HTTP_LOGINS: Final = 1000
"""Links and logins at a time; the oldest goes first."""

REFUSALS_REMEMBERED: Final = 200
"""Clients and addresses that were refused of late, for the page."""

HTTP_BODY: Final = 16 * KIB
"""A request's body: a command with a queue's name."""

# --- the audit trail --------------------------------------------------------------------------

AUDIT_FILE: Final = 16 * MIB
"""Some 60,000 entries, which a start reads in a fifth of a second."""

AUDIT_BYTES: Final = 1024 * MIB
"""All files of a trail: years of a quiet broker, months of a busy one."""

AUDIT_DAYS: Final = 400.0
"""How long entries are kept: a year, and a month to look at it."""

AUDIT_LINE: Final = 16 * KIB
"""An entry; real ones have 200 bytes. What is longer loses its details."""

AUDIT_WAITING: Final = 10_000
"""Entries that wait for a full disk before more are lost (and counted): some 10 MB of memory."""

AUDIT_DELAY: Final = 0.2
"""Seconds in which entries are gathered, so that a sync costs the journal's disk little."""

AUDIT_RETRY: Final = 5.0
"""How long a trail that can't be written is left alone."""

AUDIT_BURST: Final = 60
"""Entries that a client, and all strangers together, may cause at once, besides one a minute: at
most 1 MB a day for each kind of event."""

AUDIT_SOURCES: Final = 1000
"""Addresses or clients that are told apart within a minute."""

AUDIT_HEADS: Final = 64
"""Trails that a client remembers the newest head of."""

# --- the client -------------------------------------------------------------------------------

CONNECT_TIMEOUT: Final = 10.0
"""For one attempt to connect. Another one follows."""

REPLY_TIMEOUT: Final = 30.0
"""For another client's reply, unless a request says otherwise."""

REQUEST_TIMEOUT: Final = 30.0
"""For the answer to a request on a connection that works."""

SEND_TIMEOUT: Final = 60.0
"""From `send` to the confirm. A broker can restart in that time."""

RECONNECT_FIRST: Final = 0.1
"""Wait after the first failed attempt to connect. Each further one doubles it."""

RECONNECT_MOST: Final = 5.0
"""The longest such wait."""

CLOSE_TIMEOUT: Final = 30.0
"""How long closing waits for what is in flight."""

RETIRE_POLL: Final = 0.05
"""How often a client checks whether a replaced connection has all its answers."""

CLIENT_ROUND: Final = 3600.0
"""How often a connected client asks for a newer revocation list and checks whether it must renew
its key record."""

GROUP_RECORD_FRESH: Final = 1.0
"""How long a member doesn't ask again for the record of a group whose key it lacks, and how long
the message waits in its queue after the first time. Each further time doubles that."""

GROUP_KEY_PAUSE: Final = 10.0
"""The longest such wait. A sender that invents keys costs the members little."""

KEY_CACHE_LIFETIME: Final = 300.0
"""How long a client uses a verified key record before it asks the broker again."""

V1_KEY_CACHE: Final = 1000
"""Keys of 1.x receivers that a client keeps in memory."""

SEND_WINDOW: Final = 16
"""Unconfirmed batches of a client, unless its broker allows fewer: enough for a few groups of the
journal, and few enough that a killed sender repeats little."""

SEND_WINDOW_BYTES: Final = 8 * MIB
"""Bytes of unconfirmed batches above which a sender sends no further one. A batch's time-out runs
while those before it cross the network: these take a minute at 1.1 Mbit/s."""

SEND_BATCH: Final = COMMON_PLAINTEXT - MAX_PROPERTIES
"""Bytes that a sender puts into one batch while more are waiting: all that leave room for a
revocation list. Each batch takes keys, signatures and a sync, so half as large ones would cost all
three sides a fifth more."""

SEND_BUFFER: Final = 16 * MIB
"""Bytes that wait in a sender. Above it `send` waits."""

SEND_BUFFER_MESSAGES: Final = 65_536
"""The same in messages. Each takes about half a kilobyte beside its own bytes."""

EXPIRY_GRAIN: Final = 1.0
"""Messages whose times to live end within this time share a batch, and expire with the first of
them."""

DUE_GRAIN: Final = 0.1
"""Messages that become due within this time share a batch, and are delivered with the last of
them."""

PREFETCH_BYTES: Final = 32 * MIB
"""Sealed bytes that a receiver has in memory. It adapts its credit to the size of the latest
messages."""

FIRST_CREDIT: Final = 64
"""Messages that a receiver asks for before it knows their size: at most 64 MiB."""

ACK_INTERVAL: Final = 1.0
"""How often a receiver tells the broker which messages of a batch are done."""

ACK_PATIENCE: Final = 0.02
"""How long a receiver that has more batches in hand keeps an ack to send it with the next ones, and
the broker the ack's confirm. Each frame on its own wakes the other side."""

ACK_RENEWAL: Final = 60.0
"""How often a receiver whose application makes progress restarts the `ACK_TIMEOUT` of the batches
that wait."""

REQUEUE_PAUSE_FIRST: Final = 1.0
"""How long a receiver pauses after a handler raised `Requeue`. Each further one doubles it."""

REQUEUE_PAUSE_MOST: Final = 30.0
"""The longest such pause, so that work goes on soon after a database is back."""

STORE_TIMEOUT: Final = 30.0
"""How long an Inbox or Outbox waits for another process that writes to it."""

OUTBOX_POLL: Final = 0.05
"""How often an idle relay looks into its Outbox, which any process can write to."""

OUTBOX_HOLD: Final = 10.0
"""How long a patient relay waits before it tries a refused receiver, key or exchange again. A
person has to correct the cause."""

OUTBOX_WIPE: Final = 1.0
"""How long a relay is idle before it removes sent messages from the Outbox's log."""

STORE_PRUNE: Final = 3600.0
"""How often an Inbox deletes ids that are older than any message can be."""

# --- sealed AMQP ------------------------------------------------------------------------------

AMQP_KEY_LIFETIME: Final = 900
"""How long, in seconds, a sender of sealed AMQP messages uses a data key. A receiver that is
removed from a rule elsewhere can read on for as long."""

AMQP_KEY_RENEWAL: Final = 600
"""After this time the next data key is made, while the present one is still used."""

AMQP_KEY_MESSAGES: Final = 2**24
"""Messages that are sealed with one data key."""

AMQP_FORMER_KEYS: Final = 6
"""Former data keys that a sender keeps, to open what RabbitMQ returns to it."""

AMQP_KEY_SPAN: Final = 3600
"""A message's time is within this many seconds of its data key's. So those who have learnt a key
can write no messages with later times."""

AMQP_KEY_BATCH: Final = 64 * KIB
"""The sealed batch that carries a data key: for 32 receivers it has 40 KiB."""

AMQP_KNOWN_KEYS: Final = 1024
"""Opened data keys that a consumer keeps for a queue. Each has 2 KiB or more."""

AMQP_REFRESH: Final = 30.0
"""How often a sealing proxy looks for renewed certificates and revocation lists, in seconds."""

AMQP_MAX_AGE: Final = 30 * DAY
"""Older sealed AMQP messages are refused, unless a rule says otherwise."""

AMQP_MESSAGE: Final = 128 * MIB
"""A message that is sealed or opened, which is in memory as a whole. RabbitMQ has the same
limit."""

AMQP_RECORD_TIMEOUT: Final = 10.0
"""For the answer of a web server that has key records."""

# --- hash tables in mapped files --------------------------------------------------------------

TABLE_REACH: Final = 65_536
"""How many slots from its place on an empty one is looked for. Where 100 million slots are 95 %
full, there are runs of 12,000 full ones."""

TABLE_CHAIN: Final = 512
"""Buckets that are looked at to make room for a key. At 95 % full, fewer than ten are usual."""

TABLE_TIMEOUT: Final = 1.0
"""How long a reader waits for the end of a change, which takes microseconds. After that, the writer
has probably ended in the middle of it."""
