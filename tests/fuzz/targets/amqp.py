"""The AMQP codecs, and the sealing stream in both directions. An input's first byte chooses one."""

from __future__ import annotations

from collections.abc import Iterator

from fuzz.targets import _amqp_codecs as codecs
from fuzz.targets import _sealing_stream as sealing
from fuzz.targets import _steps as steps

NEEDS = ("amqp", "proxy", "cluster")
COVERS = (
    "ciphermq.amqp.field_table",
    "ciphermq.amqp.format",
    "ciphermq.amqp.opener",
    "ciphermq.amqp.property_list",
    "ciphermq.amqp.property_values",
    "ciphermq.cluster.engine.messages",
    "ciphermq.cluster.engine.nodes.node_connection",
    "ciphermq.proxy.amqp.frames",
    "ciphermq.proxy.amqp.properties",
    "ciphermq.proxy.migration.amqp_client",
    "ciphermq.proxy.migration.message",
    "ciphermq.proxy.sealing.acks",
    "ciphermq.proxy.sealing.broker_methods",
    "ciphermq.proxy.sealing.channels",
    "ciphermq.proxy.sealing.connection",
    "ciphermq.proxy.sealing.delivering",
    "ciphermq.proxy.sealing.fast_path",
    "ciphermq.proxy.sealing.frames",
    "ciphermq.proxy.sealing.publishing",
    "ciphermq.proxy.sealing.refused",
    "ciphermq.proxy.sealing.rules",
    "ciphermq.proxy.sealing.stream",
)
MAX_LENGTH = 2048
WORDS = (
    *(b"=%c" % kind for kind in b"FASxTDdf"),
    *(
        b"x-ciphermq-sender=S",
        b"x-death=A",
        b"CC=A",
        b"ciphermq=S",
        b"ciphermq-move=x",
        b"\xff" * 8,
    ),
    *(b"amq.gen-", b"amq.rabbitmq.reply-to", b"CMQA\1", b"|", b";", b","),
)

_PARTS = (*codecs.PARTS, sealing.open_in_application, sealing.run)


def run(data: bytes) -> None:
    options, described = steps.read_script(data)
    _PARTS[min(options[0], len(_PARTS) - 1)](options, described)


def seeds() -> Iterator[bytes]:
    yield from codecs.seeds()
    yield from sealing.seeds(len(_PARTS) - 1)
