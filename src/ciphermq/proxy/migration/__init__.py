"""Moves a virtual host from one RabbitMQ to another, behind the proxy, with one command.

The steps, and the reason for their order (`mover.py`)::

    plan       look at both sides, change nothing          problems show before anything changes
    copy       definitions, to the target                  clients still work at the source
    pause      the proxy holds new clients of the vhost    no new client reaches the source
    close      existing sessions are asked to end          clients reconnect, and are held
    copy       definitions once more                       some were declared meanwhile
    drain      messages, queue by queue (`queue_drain.py`) in order, confirmed, then acknowledged
    remap      map the vhost to the target
    unpause    held clients continue, at the target
    check      look for clients back at the source         those of another proxy are not held

Clients use only the source before the remap, only the target after it, and neither in between. So
each message is consumed at one side only, after all messages before it in its queue. Each step is
idempotent. A file records which steps are done (`record.py`), so an interrupted move can be
continued or undone.

Queues without a type become classic queues, even if the target's default is another type. Messages
that the source dead-letters during the move are moved as well. A move needs three connections to
the virtual host, and further ones for auto-delete and expiring queues (see `keep_alive`). An alarm
at the target keeps the move from starting, or holds it up.

If the proxy's configuration file was up to date, the move saves the pause and the new mapping
there, so that a proxy that restarts meanwhile still keeps clients waiting. Otherwise the move
leaves the file alone, and says so.
"""
