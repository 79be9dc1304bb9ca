"""The limits that several of the core's packages share, each with its reason.

A limit that only one module uses is defined in that module, and an extension defines its own
limits. Sizes are in bytes and times in seconds, unless the name says otherwise.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
DAY: Final = 86_400

# --- the sealed batch -----------------------------------------------------------------------

MAX_BATCH_MESSAGES: Final = 1024
"""Messages in one batch. A message id has ten bits for the message's index in its batch."""

COMMON_PLAINTEXT: Final = 1 * MIB
"""The largest batch plaintext (messages with their framing) that every release can open. At this
size, the fixed cost of sealing and signing is small compared with the cost per byte, and both ends
can hold a few dozen batches in memory."""

MAX_RECEIVERS: Final = 32
"""Receivers of one batch. The batch's key is wrapped separately for each receiver, which takes 1.2
kB with ML-KEM. To reach more receivers, send several batches."""

MAX_CHAIN: Final = 4 * KIB
"""Size of the sender's certificate chain. Two P-384 certificates take about 1.5 kB."""

MAX_SIGNATURE: Final = 160
"""Size of a signature. A DER ECDSA signature on P-521 has at most 139 bytes."""

MAX_NAME: Final = 255
"""Length of an exchange's name, a queue's name or a routing key. AMQP's short strings have the same
limit."""

MAX_CLIENT_ID: Final = 64
"""Length of a client id. X.520 allows no more characters in a certificate's CN."""

MAX_HEADER_P: Final = 4 * KIB
"""Maximum size of a batch's unencrypted header, which names the receivers.

The header always has room for 32 client ids, or for 23 group names of the greatest length. The
limit can't simply be raised, because earlier releases refuse a larger header.
"""

MAX_PROPERTIES: Final = 16 * KIB
"""Encoded size of one message's headers and content type."""

MAX_PLAINTEXT: Final = COMMON_PLAINTEXT + MAX_PROPERTIES + KIB
"""Maximum size of a batch's plaintext, chosen so that a message of 1 MiB fits with all its headers.
"""

MAX_SEALED: Final = MAX_PLAINTEXT + 16 + MAX_HEADER_P + MAX_RECEIVERS * 1200 + MAX_CHAIN + 1024
"""Size of a whole sealed batch, in a PUBLISH frame or a journal record."""

CLOCK_SKEW: Final = 300
"""How far the clocks of two machines may differ."""

# --- key records and certificates ------------------------------------------------------------

MAX_KEY_RECORD_LIFETIME: Final = 365 * DAY
"""How long a key record (a client's signed public key) can be valid: as long as a certificate."""

MAX_KEY_RECORD: Final = 16 * KIB
"""Size of a key record, which holds a public key (1,216 bytes with ML-KEM), a certificate chain and
a signature."""

GROUP_RECORD_DAYS: Final = 30
"""Days for which a group's record (its signed key and list of members) is valid, unless its owner
chooses otherwise. By serving an outdated record, a hostile broker can hide the removal of a member
for this long.
"""

MAX_GROUPS: Final = 256
"""Groups that one client can have at a broker, not counting deleted ones. Their records take 100 MB
at most."""

MAX_GROUP_RECORD: Final = 384 * KIB
"""Maximum size of a group's record, which holds the group's keys and members. With 256 members, the
members take 320 kB, the group's former keys 34 kB, the certificates 20 kB, and the rest 6 kB.
"""

MAX_GROUP_FILE: Final = 2 * MAX_GROUP_RECORD
"""Size of the text file in which a group's owner stores the group record."""

MAX_KEY_FILE: Final = 64 * KIB
"""Size of a private key's file on a client's machine. A real one has a few hundred bytes."""

MAX_TRUST_FILE: Final = 16 * MIB
"""Maximum size of the file in which an identity remembers the keys that it has seen other clients
use. At about 150 bytes for each client, this is enough for 100,000 clients.
"""

CA_LIFETIME: Final = 10 * 365 * DAY
"""How long a CA is valid. The time is long because replacing a CA means a change at every client,
and because its key signs little and stays offline."""

CERTIFICATE_LIFETIME: Final = 365 * DAY
"""How long a certificate is valid. A year is long enough that renewing by hand is no burden, and
short enough that operators don't forget how to do it.
"""

MAX_CRL: Final = 4 * MIB
"""Size of a CRL (revocation list): enough for about 100,000 revoked certificates."""

# --- hardware tokens ---------------------------------------------------------------------------

TOKEN_POLL: Final = 2.0
"""How often the client checks whether a removed hardware token is back."""

MAX_TOKEN_KEY_ID: Final = 64
"""Bytes of a key's id on a hardware token. Tools use one or two bytes, or a hash of 20 to 32 bytes.
"""

# --- CipherMQ 1.x ---------------------------------------------------------------------------

V1_WINDOW: Final = 1000
"""Unacked messages that a 1.x consumer may hold. The 1.x protocol has no setting for this."""

# --- frames and connections ------------------------------------------------------------------

MAX_LISTING: Final = 1000
"""Rows in the answer to one LIST request, so that the answer fits a small frame.

A client gets a longer list page by page.
"""

NETWORK_BUFFER: Final = 256 * KIB
"""Buffer for one read of encrypted bytes from the network. The connections of an event loop share
it."""

HANDSHAKE_TIMEOUT: Final = 10.0
"""Timeout of the TLS handshake, and separately of the HELLO that follows. It bounds how long a
silent peer can hold a descriptor."""

LINGER: Final = 2.0
"""How long one side of a connection waits for the peer's CLOSE frame after sending its own. Closing
a socket with unread bytes resets the connection, and the last frames would be lost."""

LISTEN_BACKLOG: Final = 4096
"""Connections that the kernel queues until they are accepted. Linux allows 4096 at most."""

TRUST_POLL: Final = 5.0
"""How often a broker checks whether its certificate, key, CA or CRL was replaced. That costs five
system calls."""

MAX_HANDSHAKES: Final = 512
"""TLS handshakes in progress. A handshake counts once the server answers its ClientHello. Further
connections wait, and evict handshakes that stall.
"""

MAX_CONNECTIONS: Final = 10_000
"""Connections to one broker. Each takes a descriptor and TLS buffers."""

MAX_CONNECTIONS_PER_CLIENT: Final = 256
"""The most connections that one client may have to a broker, so that a single client can't use up
the broker's file descriptors.
"""

MAX_UNACKED_BATCHES: Final = 65_536
"""Unacked batches on one connection, however many messages the client asks for. Without this limit,
a client that never acks could pull a whole queue into the broker's memory.
"""

MAX_CONSUMERS_PER_CONNECTION: Final = 256
"""Consumers on one connection. Each takes memory in the broker. A client that needs more opens
another connection."""

TLS_RECORDS_BEFORE_RECONNECT: Final = 1 << 23
"""The number of TLS records after which a connection is replaced by a new one with new keys.

Python's ssl module can't update a connection's keys. The number is less than half of the 2**24.5
records at which AES-GCM reaches its confidentiality limit (RFC 8446 section 5.5).
"""

# --- delivery ---------------------------------------------------------------------------------

DEDUP_WINDOW: Final = 600.0
"""How long the broker remembers a batch's id to drop duplicates. No client retries a batch for
longer."""

MAX_DEDUP_ENTRIES: Final = 1_000_000
"""The most batch ids that the broker remembers for deduplication: enough for 1,600 batches a second
throughout `DEDUP_WINDOW`.
"""

MAX_TRIES: Final = 20
"""Default number of delivery attempts.

With back-off the attempts take about 14 minutes, enough to restart a service that the receiver
needs.
"""

ACK_TIMEOUT: Final = 300.0
"""How long a delivered batch waits for an ack before it is delivered again.

Each partial ack restarts the timeout.
"""

NACK_BACKOFF_INITIAL: Final = 1.0
"""Redelivery delay after a message's first failed delivery attempt. Each further attempt doubles
it."""

NACK_BACKOFF_MAX: Final = 60.0
"""Maximum redelivery delay."""

BLAMED_DELIVERIES: Final = 32
"""When a consumer crashes, one of its messages may have caused the crash. The broker counts the
crash against this many of the consumer's oldest unacked deliveries.
"""

SERVICE_EXIT_GRACE: Final = 10.0
"""Seconds for which `ciphermq run` waits for the application's asyncio tasks after its service has
ended, and then again for threads and child processes. After that, it exits without them.
"""

MAX_REQUEUE_DELAY: Final = 1 * DAY
"""The longest delay that a receiver can choose when it requeues a message."""

MAX_DELAY: Final = 365 * DAY
"""The longest delay that a sender can choose for a message. It equals the lifetime of a
certificate. Without receipts, a delay must also fit within the receiver's `max_retention_days`.
"""

DEFAULT_PREFETCH: Final = 4096
"""Default number of unacked messages that a consumer may hold: a few full batches."""

MAX_CREDIT: Final = 1 << 31
"""The most credit that a consumer can have, which is how many more messages it may be sent.

It fits the protocol's integers even after further credit is added.
"""

MAX_PUBLISH_WINDOW: Final = 64
"""The most batches that one connection may have published without having received their confirms. A
batch has up to about 1 MiB, so these take about 64 MiB at most.
"""

MAX_QUEUE_MESSAGES: Final = 100_000_000
"""Messages in a queue that has no limit of its own. Most disks fill up before that point."""

MAX_QUEUE_BYTES: Final = 1 << 44
"""The most bytes in a queue that has no limit of its own. This is 16 TiB, so that even the largest
allowed payload fits.
"""

MAX_QUEUES: Final = 100_000
"""The most queues in one broker. A limit is needed because every file of the journal contains a
snapshot that lists all queues.
"""

MAX_EXCHANGES: Final = 10_000
"""The most exchanges in one broker. A limit is needed because every file of the journal contains a
snapshot that lists all exchanges.
"""

MAX_BINDINGS: Final = 200_000
"""The most bindings in one broker, which is twice the limit on queues. A limit is needed because
every file of the journal contains a snapshot that lists all bindings.
"""

MAX_QUEUE_TRIES: Final = 1_000_000
"""The most delivery attempts that a queue can allow for a message. With the back-off between them,
this many attempts take two years.
"""

MAX_PEEK: Final = 100
"""The most batches in the answer to one PEEK request, which shows waiting messages without
consuming them. The number is small because the broker has to read each batch from disk.
"""

REPLY_QUEUE_UNUSED: Final = 600
"""Seconds after which a reply queue without a consumer is deleted. A client that has lost its
connection has reconnected by then."""

# --- large payloads ---------------------------------------------------------------------------

MAX_PAYLOAD: Final = 1 << 40
"""Maximum size of a large payload: 1 TiB, unless the broker's settings allow less. For a payload of
this size, the broker needs 1 GB of memory to index its chunks.
"""

PAYLOAD_IN_MEMORY: Final = 64 * MIB
"""The default of a receiver's `max_payload`, the size of the largest payload that it receives into
memory. Any machine can spare this much memory. Larger payloads go to files.
"""

PAYLOAD_IDLE: Final = 7 * DAY
"""How long the broker retains an unfinished payload after its sender has stopped sending: a machine
may be off over a long weekend.
"""

# --- the journal ------------------------------------------------------------------------------

SEGMENT_SIZE: Final = 64 * MIB
"""Size of a segment, which is one file of the journal. Compaction must copy at most this much
before it can delete a file.
"""

JOURNAL_RESERVE: Final = 128 * MIB
"""Disk space that the journal preallocates, so that acks and compaction can go on when the disk is
full."""

MAX_GROUP: Final = 8 * MIB
"""The most payload bytes that the journal writes with one sync (a group commit). A fast disk writes
this much in about 10 ms, and the senders wait that long for their confirms.
"""

RECENT_PAYLOAD_CACHE: Final = 32 * MIB
"""Size of the broker's cache of payloads that it has just written to the journal. Consumers that
keep up are served from this cache. Older payloads are read from disk.
"""

# --- the catalog and the logs -----------------------------------------------------------------

MAX_PENDING_METADATA: Final = 65_536
"""The most batches whose metadata may wait in memory to be written to the broker's database (the
catalog). That metadata takes about 30 MB. A fast broker reaches the limit if its disk stalls for a
minute.

The metadata of further batches is lost and counted; the batches themselves are safe.
"""

METADATA_FLUSH: Final = 0.25
"""How long the broker collects the metadata of batches before it writes them to its database, so
that many batches share one write.
"""

METADATA_PRUNE: Final = 600.0
"""How often the broker deletes old metadata."""

# --- metrics, health checks and the page ------------------------------------------------------

HTTP_CONNECTIONS: Final = 128
"""Concurrent HTTP connections. A further connection evicts the oldest. A browser opens six
connections, and a scraper opens one."""

HTTP_METRIC_SLICE: Final = 250
"""How many queues the broker examines, for its metrics or its web page, before it yields to the
event loop. That many queues delay messages by less than 2 ms.
"""

HTTP_HISTORY: Final = 360
"""Samples in each line of the charts on the operators' page."""

HTTP_ROWS: Final = 200
"""Rows in one page of a table in the operators' web interface. That is more than anybody reads, and
a row on another page can be found by searching for its name.
"""

HTTP_LINK_LIFETIME: Final = 300.0
"""How long a login link from `ciphermq page` is valid: long enough to type it on another machine.
"""

# --- the audit trail --------------------------------------------------------------------------

AUDIT_BYTES: Final = 1024 * MIB
"""Total size of an audit trail's files: enough for years of a quiet broker, or months of a busy
one."""

AUDIT_DAYS: Final = 400.0
"""Days for which audit entries are retained: a year, plus a month to review it."""

AUDIT_DELAY: Final = 0.2
"""Seconds for which audit entries are collected into one sync, so that the trail takes little of
the disk's time away from the journal."""

# --- the client -------------------------------------------------------------------------------

CONNECT_TIMEOUT: Final = 10.0
"""Timeout of one attempt to connect. Another attempt follows."""

REPLY_TIMEOUT: Final = 30.0
"""How long a request waits for another client's reply, unless it has a timeout of its own."""

REQUEST_TIMEOUT: Final = 30.0
"""Timeout for the broker's answer to a request, on a connection that works."""

SEND_TIMEOUT: Final = 60.0
"""Timeout from `send` until the broker confirms the message. A broker can restart in that time."""

RECONNECT_BACKOFF_INITIAL: Final = 0.1
"""Delay after the first failed attempt to connect. Each further failure doubles it."""

RECONNECT_BACKOFF_MAX: Final = 5.0
"""Maximum delay between attempts to connect."""

CLOSE_TIMEOUT: Final = 30.0
"""How long closing a client waits for the messages and requests that are in flight."""

KEY_CACHE_LIFETIME: Final = 300.0
"""How long a client uses a verified key record before it asks the broker again."""

SEND_WINDOW: Final = 16
"""How many batches a client may have sent without having received their confirms, unless its broker
allows fewer. This is enough to keep sending during a few of the broker's disk syncs, and few enough
that a killed sender has little to resend.
"""

SEND_BATCH: Final = COMMON_PLAINTEXT - MAX_PROPERTIES
"""The size up to which a sender fills a batch, if enough messages are waiting.

This is the largest size that leaves space for a CRL that travels with the batch. Large batches are
cheaper, because each batch needs its own key and signature, and must wait for a disk sync. With
batches of half this size, the sender, the broker and the receiver would do a fifth more work.
"""

PREFETCH_BYTES: Final = 32 * MIB
"""How many bytes of sealed batches a receiver prefetches into memory. To stay near this size, the
receiver asks the broker for fewer messages when the latest messages were large.
"""

ACK_INTERVAL: Final = 1.0
"""How often a receiver tells the broker which messages of a batch are done."""

ACK_LINGER: Final = 0.02
"""How long a busy receiver delays an ack, to send it together with the next acks. A receiver is
busy if it has more batches in flight, or if batches arrive less than this time apart. The broker
delays its confirmation of the ack in the same way. Both delays save CPU time, because the other
side has to wake up for every frame that is sent separately.
"""

ACK_RENEWAL: Final = 60.0
"""How often a receiver tells the broker to restart the `ACK_TIMEOUT` of the batches that it has
prefetched. It does so only while its application makes progress.
"""

STORE_TIMEOUT: Final = 30.0
"""How long an Inbox or Outbox waits for another process that writes to it."""
