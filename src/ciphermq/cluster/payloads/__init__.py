"""Large payloads: their chunks are in PostgreSQL, and their manifests in RabbitMQ.

`server/broker/payloads.py` describes what clients see of a large payload, and
`cluster/catalog/payloads.py` says when its chunks are deleted. A server recognises a manifest by
its batch id. A few ordinary messages have such an id too (see
`ciphermq.protocol.payload.may_be_manifest`), which only costs a needless look-up.

A manifest's queues are recorded in PostgreSQL before the manifest is published to RabbitMQ. Its
removal from a queue is also recorded in PostgreSQL first. So a crash never leaves a manifest
without its payload.
"""
