"""The rabbitmqctl commands that check and delete the queues that a move has left in RabbitMQ."""

from __future__ import annotations

from ciphermq._common.hints import shell_words


def list_command(vhost: str) -> str:
    """Return the command that counts the messages of each queue, unacknowledged ones included."""
    return f"rabbitmqctl list_queues --vhost {shell_words(vhost)} name messages"


def delete_command(vhost: str) -> str:
    """Return the command that deletes a queue."""
    return f"rabbitmqctl delete_queue --vhost {shell_words(vhost)} NAME"
