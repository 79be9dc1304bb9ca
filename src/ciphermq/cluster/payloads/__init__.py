"""Large payloads: their chunks are in PostgreSQL, and their manifests in RabbitMQ.

`server/broker/payloads.py` says what clients see of it, and `cluster/catalog/payloads.py` when
chunks are deleted. A server identifies a manifest by its batch's id. A few other messages have such
ids, see `ciphermq.protocol.payload.may_be_manifest`, and are looked up in vain.

A manifest's queues are recorded in PostgreSQL before it is published to RabbitMQ. Its removal from
a queue is also recorded there first. So a crash never leaves a manifest without its payload.
"""
