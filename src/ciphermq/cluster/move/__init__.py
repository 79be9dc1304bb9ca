"""Moves a server's queues to another engine, while clients keep working.

`ciphermq engine move` writes a `MoveNote` to a file. A running server then ends its sessions,
stops, and starts again in the same process with the new configuration. If no server is running, the
next start finds the note. These modules then do the work::

    catalogs      key records go to the new catalog
    to_cluster    queues, exchanges and bindings are declared in RabbitMQ, and clients may connect;
                  the journal's messages follow, queue by queue
    payloads      the chunks of a large payload go before its manifest

A message is removed from the old engine only after the new engine has confirmed it. So a crash at
any moment loses no message, although it may duplicate a few, which an Inbox drops. Until the move
is complete, the note says that it is under way, and each start continues it.

`to_journal` moves the queues from RabbitMQ back to a server's journal. It leaves the emptied queues
in RabbitMQ, because they may hold unacked messages that are not visible yet. If such messages turn
up, the server warns of them at its start, and another move fetches them.

The smallest queues move first. Delayed messages move last, and keep their due times. A queue that
is still being moved can't be deleted, purged or redriven. A reversed move keeps each queue's order,
unless the move is stuck for 15 seconds, or the server was killed and started with the former
engine. The messages that had already moved then return to the end of their queue.
"""
