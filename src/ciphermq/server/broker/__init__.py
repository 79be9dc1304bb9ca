"""The broker's state machine: queues, deliveries and acks, without sockets, disks or clocks.

An engine calls `Broker` with each event and with `now`, a steady (monotonic) time in ms. The broker
changes its state in memory and appends *records* of whatever must survive a restart to its
`JournalPort`. Replaying the same records in the same order gives the same state, so a restart is a
replay.

A record's *lsn* is its log sequence number in the journal. A batch's *seq* is the lsn of the record
that published the batch. An *entry* is the part of one batch that is in one queue, and its *pos* is
the lsn of the record that put it there.

================  ===============================================================================
`broker`          publishes, consumers, acks and nacks, timeouts, purging and peeking
`browsing`        peeking into the middle of a queue
`topology`        declaring, binding and deleting queues and exchanges
`exchanges`       which queues a routing key is routed to
`queues`          queues, batches, entries and consumers
`packing`         a batch's publish time, size and journal location in one integer
`history`         the attempts, deliveries and crashes counted for single messages
`message_kinds`   the extension point for messages that are not sealed batches
`ready`           the order of a queue's ready entries
`rotation`        round-robin over a queue's consumers
`assignment`      which messages go to which consumer, and how a batch is shared out
`deliveries`      what each connection has unacked, and until when
`retries`         delivery attempts, back-off, timeouts, consumer crashes
`dead_letters`    dead-lettering and redriving messages
`merging`         joining the dead letters and redriven messages of one batch
`dedup`           deduplicating publishes
`payloads`        large payloads: chunks and manifests
`pages`           moving the backlog to the disk and back, in the format of `page_format`
`checkpoint`      collecting and restoring the state of one moment
`records`         the kinds of journal records and their layouts
`recovery`        replaying records; copies for compaction
`state`           the tables that all these modules share
`timers`          a timer wheel
`times`           converting the monotonic time to the time of day and the time of expiry
================  ===============================================================================
"""

from __future__ import annotations

from ciphermq.server.broker.broker import Broker
from ciphermq.server.broker.state import BrokerLimits, JournalPort

__all__ = ["Broker", "BrokerLimits", "JournalPort"]
