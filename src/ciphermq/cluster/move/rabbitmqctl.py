"""The commands with which an operator checks and removes the leftover queues of a move back."""

from __future__ import annotations

import shlex


def list_command(vhost: str) -> str:
    """Return the command that counts the messages of each queue, unacknowledged ones included."""
    return f"rabbitmqctl list_queues --vhost {shlex.quote(vhost)} name messages"


def delete_command(vhost: str) -> str:
    """Return the command that deletes a queue."""
    return f"rabbitmqctl delete_queue --vhost {shlex.quote(vhost)} NAME"
