"""Large payloads: their pieces are in PostgreSQL, and the messages that announce them in RabbitMQ.

`server/broker/payloads.py` says what clients see of it, and `cluster/catalog/payloads.py` when
pieces are deleted. A server recognises an announcing message by its batch's id. A few others look
the same, see `ciphermq.protocol.payload.may_be_manifest`, and are looked up in vain.

PostgreSQL knows to which queues such a message goes before RabbitMQ has it, and that it has left
one before RabbitMQ does. So a crash never leaves a message without its payload.
"""
