"""Handles the messages that RabbitMQ has delivered to this server.

`intake` puts them into the broker's queues, `delivered` tracks them until they are settled,
`settlements` applies acks and nacks, and `returns` republishes or requeues those that go to another
queue or that no client holds.
"""
