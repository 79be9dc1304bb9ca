"""The blocking client, with the names, errors and guarantees of the async one.

::

    with ciphermq.sync.connect(identity="alice") as client:
        client.sender("bob").send("hello")

    with ciphermq.sync.connect(identity="bob") as client, client.receiver() as messages:
        for message in messages:
            print(message.sender, message.text)

The asynchronous client runs in an event loop in its own thread. The application's code stays in the
application's thread: its iterables, its handlers, its Inbox. Threads may share a client and
everything that it makes, except an Inbox and a receiver that uses an Inbox. These two may be used
only in the thread that made them.
"""

from __future__ import annotations

from ciphermq.client.sync import Client, Receiver, Relay, Sender, connect

__all__ = ["Client", "Receiver", "Relay", "Sender", "connect"]
