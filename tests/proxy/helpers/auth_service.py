"""What an authentication service reads and sends."""

from __future__ import annotations

from ciphermq.proxy.admission.auth import _field, _fields


def encode_answer(allowed: bool, reason: str = "", sasl: tuple[str, bytes] | None = None) -> bytes:
    """Encode a service's answer, for tests and for services written in Python."""
    answer = b"" if allowed else b"\x08\x01"
    answer += _field(2, reason.encode())
    if sasl is not None:
        answer += _field(3, _field(1, sasl[0].encode()) + _field(2, sasl[1]), always=True)
    return answer


def decode_request(data: bytes) -> dict[str, bytes]:
    """Return a request's fields: vhost, mechanism, credentials, client, connection_name."""
    names = {1: "vhost", 3: "client", 4: "connection_name"}
    found = dict.fromkeys([*names.values(), "mechanism", "credentials"], b"")
    for number, value in _fields(data):
        if not isinstance(value, bytes):
            continue
        if number in names:
            found[names[number]] = value
        elif number == 2:
            for inner, part in _fields(value):
                if inner in (1, 2) and isinstance(part, bytes):
                    found["mechanism" if inner == 1 else "credentials"] = part
    return found
