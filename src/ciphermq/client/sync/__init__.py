"""The implementation of `ciphermq.sync`: the async client, run in a thread of its own."""

from __future__ import annotations

from ciphermq.client.sync.client import Client, connect
from ciphermq.client.sync.receiver import Receiver
from ciphermq.client.sync.sender import Relay, Sender

__all__ = ["Client", "Receiver", "Relay", "Sender", "connect"]
