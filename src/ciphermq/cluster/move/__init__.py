"""Moves a server's queues to another engine while clients go on.

`ciphermq engine move` writes a `MoveNote`. The server that runs ends its sessions, stops, and
starts again in the same process with the new configuration; or the next start finds the note.
Then::

    catalogs      key records go to the new catalog
    to_cluster    queues, exchanges and bindings are declared in RabbitMQ, and clients may connect;
                  the journal's messages follow, queue by queue
    payloads      the chunks of a large payload go before its manifest

A message is removed from where it was only after the other engine has confirmed it. So a crash at
any moment duplicates a few messages, which an Inbox drops, and loses none. The note says that the
move is under way, until it is complete: each start goes on with it.

`to_journal` is the way back. It leaves the emptied queues in RabbitMQ, since they may hold messages
that are not visible yet. A server's start warns of those that turn up, and another move brings them
over.
"""
