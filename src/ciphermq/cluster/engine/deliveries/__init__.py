"""What RabbitMQ has delivered to this server.

`intake` puts it into the broker's queues, `delivered` keeps it until it is settled, and `returns`
gives back to RabbitMQ what goes to another queue, or what no client has.
"""
