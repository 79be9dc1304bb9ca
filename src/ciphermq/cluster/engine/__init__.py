"""The engine that keeps its queues in a RabbitMQ cluster. Start reading at `engine.py`.

Three words are used throughout this package. A *reader* is the AMQP channel on which a server reads
one queue for one client. A *notice* is a short text that a server broadcasts to all servers through
RabbitMQ. The *catalog* is the PostgreSQL database that the servers share.

CipherMQ's objects have these forms in RabbitMQ::

    a queue                    a quorum queue of the same name
    an exchange, a binding     an exchange of the same name, a binding
    a batch                    one persistent message, with its state in the header "ciphermq"
    a client that consumes     a channel and a consumer
    max_messages, max_bytes    x-max-length, which counts batches, and x-max-length-bytes
    ttl_ms, a sender's ttl     x-message-ttl, expiration

The servers' own queues and exchanges are called ``ciphermq.…``; see `declarations`,
`browsing.scan_locks` and `peers.notices`. Each server also has a queue with a generated name, so
the RabbitMQ user's permissions can't be limited to a fixed set of names. The engine needs neither
global QoS nor transient non-exclusive queues, which RabbitMQ has deprecated.

A server has three connections to RabbitMQ, one more for each address if there are several, and two
more during a move back to a journal. `nodes.pool` opens further ones for consumers.

The behavioural tests of the client and of Celery run against both engines. A test that expects
other behaviour from a cluster names a row of the table in
docs/extensions/cluster.md#what-differs-from-one-broker.
"""

from __future__ import annotations

from ciphermq.cluster.engine.engine import RabbitEngine
from ciphermq.cluster.engine.nodes.connections import ClusterOptions

__all__ = ["ClusterOptions", "RabbitEngine"]
