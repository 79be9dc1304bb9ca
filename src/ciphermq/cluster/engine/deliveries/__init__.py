"""Handles the messages that RabbitMQ has delivered to this server.

`intake` puts the messages into the broker's queues, and `delivered` tracks them until they are
settled. `settlements` applies acks and nacks. `returns` republishes the messages that move to
another queue, and requeues the messages that no client holds.

A server acknowledges a batch to RabbitMQ when all of its messages are settled. To change a message,
the server publishes the new version and then acknowledges the original. In this way it adds a dead
letter's reason, requeues the rest of a batch, or updates a delivery count. So a crash between the
two steps duplicates a message, and never loses one. A delivery that didn't fail may be missing from
a message's `redeliveries`.

RabbitMQ keeps only one due time for a batch, so the retries of a returned batch all come when the
earliest is due. Once 128 batches or about 16 MiB wait for a retry at one client, the batches that
are due in more than a minute become delayed messages, so that they don't hold up the queue. Counts
and purges miss those batches until they are due.
"""
