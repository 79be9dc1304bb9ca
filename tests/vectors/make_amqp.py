"""Makes `amqp.json`: sealed AMQP messages byte for byte.

    PYTHONPATH=src:tests python -m vectors.make_amqp

Each run draws new keys, so it is run only when the format changes;
`tests/amqp/test_amqp_vectors.py` holds the program to what is written here. All binary
values are hexadecimal."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.seal import seal
from ciphermq.protocol.message import OutgoingMessage
from support.security.sealing import NOW_MS
from vectors.make import BATCH_IDS, Scene

TARGET = Path(__file__).with_name("amqp.json")

MESSAGES: list[dict[str, Any]] = [
    {"exchange": "", "routing_key": "billing", "properties": {}, "content": b""},
    {
        "exchange": "orders",
        "routing_key": "eu.1",
        "properties": {"content_type": "text/plain", "headers": {"n": 1}, "delivery_mode": 2},
        "content": "2 Stühle".encode(),
    },
]


def under_one_key(scene: Scene, place: int, *, signed: bool) -> dict[str, Any]:
    """A key batch, and messages under its key."""
    session_key = bytes(range(32 * place, 32 * place + 32))
    batch = seal(
        [OutgoingMessage(b"a data key", {"rule": "orders", "vhost": "/"}, sent_ms=NOW_MS)],
        sender="alice",
        signer=scene.alice.signer,
        receivers=[scene.bob.receiver_key],
        exchange="",
        routing_key="",
        batch_id=BATCH_IDS[place],
        created_ms=NOW_MS,
        session_key=session_key,
        label=derivation.AMQP_KEY_LABEL,
    )
    key = amqp_format.DataKey(batch, session_key, NOW_MS, signed=signed)
    messages = []
    for number, each in enumerate(MESSAGES):
        route = amqp_format.route(each["exchange"].encode(), each["routing_key"].encode())
        encoded = property_list.encode(each["properties"])
        body = key.seal(NOW_MS + number, route, encoded, each["content"])
        nonce = body[len(key.head) :][:12]
        if signed:
            signature = scene.alice.signer.sign(amqp_format.signed_bytes(body))
            body = amqp_format.with_signature(body, signature)
        messages.append(
            {
                "number": int.from_bytes(nonce[4:], "big"),
                "time_ms": NOW_MS + number,
                "exchange": each["exchange"],
                "routing_key": each["routing_key"],
                "properties": encoded.hex(),
                "content": each["content"].hex(),
                "id": (key.key_id + nonce[4:]).hex(),
                "sealed": body.hex(),
            }
        )
    return {
        "signed": signed,
        "key_batch": batch.hex(),
        "session_key": session_key.hex(),
        "messages": messages,
    }


def make() -> dict[str, Any]:
    """Messages without and with signatures of their own."""
    scene = Scene()
    return {
        "now_ms": NOW_MS,
        "authority": scene.authority.der.hex(),
        "crl": scene.crl.hex(),
        "sender": scene.client(scene.alice),
        "receiver": scene.client(scene.bob),
        "keys": [under_one_key(scene, place, signed=bool(place)) for place in (0, 1)],
    }


if __name__ == "__main__":
    TARGET.write_text(json.dumps(make(), indent=1) + "\n")
