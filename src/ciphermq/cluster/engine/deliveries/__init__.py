"""What RabbitMQ has delivered to this server.

`intake` puts it into the broker's queues, `delivered` keeps it until it is settled, `settlements`
applies acks and nacks, and `returns` republishes or requeues what goes to another queue, or what no
client has.
"""
