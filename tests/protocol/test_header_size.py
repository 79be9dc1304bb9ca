"""How many receivers fit a batch's header, and that the early check refuses nothing that fits."""

from __future__ import annotations

import pytest
from hypothesis import given

from ciphermq._common import limits
from ciphermq.errors import BatchTooLarge
from ciphermq.protocol.envelope import (
    Header,
    HeaderTemplate,
    ReceiverRef,
    check_header_size,
    encode_header,
)
from ciphermq.protocol.suites import Suite
from protocol.helpers.batches import headers

pytestmark = pytest.mark.extended

LONGEST = {"sender": "s" * 64, "exchange": "e" * 255, "routing_key": "k" * 255}


def encode(receivers: list[str]) -> HeaderTemplate:
    refs = tuple(ReceiverRef(name, bytes(16), Suite.X25519) for name in receivers)
    return HeaderTemplate(certificate_sha256=bytes(32), receivers=refs, **LONGEST)


def longest_groups(count: int) -> list[str]:
    return [f"{'o' * 64}/{number:064}" for number in range(count)]


def test_32_clients_or_23_groups_always_fit() -> None:
    encode([f"{number:064}" for number in range(limits.MAX_RECEIVERS)])
    encode(longest_groups(23))
    with pytest.raises(BatchTooLarge, match="24 receivers"):
        encode(longest_groups(24))


def test_32_groups_are_refused_whoever_sends() -> None:
    with pytest.raises(BatchTooLarge, match="32 receivers"):
        check_header_size(longest_groups(32))


@given(headers())
def test_the_check_is_exact_to_the_byte(header: Header) -> None:
    spare = limits.MAX_HEADER_P - len(encode_header(header))
    receivers = [ref.client for ref in header.receivers]
    route = {"exchange": header.exchange, "routing_key": header.routing_key}
    check_header_size(receivers, sender=header.sender + "x" * spare, **route)
    with pytest.raises(BatchTooLarge):
        check_header_size(receivers, sender=header.sender + "x" * (spare + 1), **route)
