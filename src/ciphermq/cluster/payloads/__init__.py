"""Large payloads: their chunks are in PostgreSQL, and their manifests in RabbitMQ.

`server/broker/payloads.py` says what clients see of it, and `cluster/catalog/payloads.py` when
chunks are deleted. A server recognises a manifest by its batch's id. A few other messages have such
ids, see `ciphermq.protocol.payload.may_be_manifest`, and are looked up in vain.

PostgreSQL knows to which queues a manifest goes before RabbitMQ has it, and that it has left
one before RabbitMQ does. So a crash never leaves a manifest without its payload.
"""
