"""A real broker and identities for an application's tests, in a temporary directory.

::

    with TemporaryBroker() as broker:
        alice, bob = broker.connect_sync("alice"), broker.connect_sync("bob")
        alice.sender("bob").send("hello")
        assert [message.text for message in bob.receiver(limit=1)] == ["hello"]

The plug-in `ciphermq.testing.pytest` offers the same as the fixture `ciphermq_broker`.
"""

from ciphermq.testing.broker import TemporaryBroker

__all__ = ["TemporaryBroker"]
