"""Handles the messages that RabbitMQ has delivered to this server.

`intake` puts the messages into the broker's queues, and `delivered` tracks them until they are
settled. `settlements` applies acks and nacks. `returns` republishes the messages that move to
another queue, and requeues the messages that no client holds.
"""
