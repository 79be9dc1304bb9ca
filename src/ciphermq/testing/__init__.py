"""Brokers for an application's tests.

`InlineBroker` records what services send, and calls their handlers in the test::

    with InlineBroker() as inline:
        place_order("tea")
        assert inline.sent(shop)[0].json() == {"item": "tea"}
        inline.run_until_idle(billing)

`TemporaryBroker` is a real broker with identities, in a temporary directory::

    with TemporaryBroker() as broker:
        alice, bob = broker.connect_sync("alice"), broker.connect_sync("bob")
        alice.sender("bob").send("hello")
        assert [message.text for message in bob.receiver(limit=1)] == ["hello"]

The plug-in `ciphermq.testing.pytest` provides these brokers as the fixtures `ciphermq_inline` and
`ciphermq_broker`.
"""

from ciphermq.testing.broker import TemporaryBroker
from ciphermq.testing.inline.broker import InlineBroker
from ciphermq.testing.inline.sent import SentMessage

__all__ = ["InlineBroker", "SentMessage", "TemporaryBroker"]
