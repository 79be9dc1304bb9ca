"""Whatever a publisher gets sealed can be opened, with every field type of AMQP."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pika
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciphermq.amqp import property_list
from ciphermq.amqp.field_table import FIXED_FIELDS
from ciphermq.amqp.property_values import DEPTH_LIMIT
from ciphermq.errors import BodyRefused, RuleNotTaken, UsageError
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import (
    Session,
    body_of,
    deliver,
    properties_of,
    publish,
    reason,
    text,
)

NAMES = st.binary(max_size=6) | st.sampled_from(
    [
        b"CC",
        b"BCC",
        b"x-death",
        b"x-ciphermq-id",
        b"x-routed-by",
        b"x-stream-filter-value",
        b"n" * 255,
    ]
)


def sized(kind: bytes, data: bytes) -> bytes:
    return kind + len(data).to_bytes(4) + data


def tables(values: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    return st.lists(st.builds(lambda n, v: text(n) + v, NAMES, values), max_size=4).map(b"".join)


VALUES = st.recursive(
    st.one_of(
        *(
            st.binary(min_size=size, max_size=size).map(bytes([kind]).__add__)
            for kind, size in FIXED_FIELDS.items()
        ),
        st.builds(sized, st.sampled_from([b"S", b"x"]), st.binary(max_size=20)),
    ),
    lambda inner: (
        st.builds(sized, st.just(b"A"), st.lists(inner, max_size=3).map(b"".join))
        | st.builds(sized, st.just(b"F"), tables(inner))
    ),
    max_leaves=8,
)
PROPERTIES = st.fixed_dictionaries(
    {},
    optional={
        **{1 << bit: st.binary(max_size=8).map(text) for bit in range(2, 16)},
        0x2000: tables(VALUES).map(lambda table: sized(b"", table)),
        0x1000: st.binary(min_size=1, max_size=1),
        0x0800: st.binary(min_size=1, max_size=1),
        0x0040: st.binary(min_size=8, max_size=8),
    },
).map(property_list.join)


def nested(depth: int) -> bytes:
    table = b""
    for _ in range(depth - 1):
        table = text("a") + sized(b"F", table)
    return b"\x20\0" + sized(b"", table)


class Ends:
    """Both proxies, and a program without one."""

    def __init__(self, company: Company) -> None:
        self.shop, self.billing = Session(company, "shop"), Session(company, "billing")
        self.sealer, self.opener = company.sealer(), company.opener()

    def is_sealed_and_opens(self, properties: bytes) -> bool:
        """False if the publisher is refused. Otherwise both kinds of consumer must get it."""
        self.shop.reconnect()
        sent = self.shop.client(publish(properties=properties))
        if refused := self.shop.to_client():
            assert reason(refused).startswith("406 ")
            assert not body_of(sent)
            return False
        self.billing.reconnect()
        self.billing.consume("billing")
        got = self.billing.broker(deliver(body_of(sent), properties_of(sent)))
        assert body_of(got) == b"1 chair"
        outer = property_list.decode(properties_of(sent))
        assert self.opener.open(body_of(sent), outer).body == b"1 chair"
        return True


@pytest.fixture(scope="module")
def ends(company: Company) -> Ends:
    return Ends(company)


@pytest.mark.extended
@settings(max_examples=150, deadline=None, derandomize=True)
@given(PROPERTIES, st.integers(0), st.integers(0, 255))
def test_what_is_sealed_can_be_opened(ends: Ends, properties: bytes, at: int, byte: int) -> None:
    assert ends.is_sealed_and_opens(properties)
    at %= len(properties)
    ends.is_sealed_and_opens(properties[:at] + bytes([byte]) + properties[at + 1 :])


def test_both_ends_have_the_same_limits(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    assert ends.is_sealed_and_opens(nested(DEPTH_LIMIT))
    assert not ends.is_sealed_and_opens(nested(DEPTH_LIMIT + 1))
    assert not ends.is_sealed_and_opens(b"\x20\0" + sized(b"", text("a") + b"?"))
    assert ends.is_sealed_and_opens(property_list.encode({"headers": {"a": "x" * 100_000}}))
    # The body fits, but not with its seal.
    monkeypatch.setattr("ciphermq.amqp.sealer.AMQP_MESSAGE", 1000)
    assert not ends.is_sealed_and_opens(b"\0\0")
    with pytest.raises(UsageError):
        ends.sealer.seal(b"1")


PYTHON_VALUES = st.recursive(
    st.one_of(
        st.none(),
        st.booleans(),
        st.integers(-(2**63), 2**63 - 1),
        st.floats(allow_nan=False),
        st.text(max_size=8),
        st.binary(max_size=8),
        st.builds(
            lambda n, e: Decimal(n).scaleb(-e), st.integers(-(2**31), 2**31 - 1), st.integers(0, 9)
        ),
        st.integers(0, 2**32 - 1).map(lambda time: datetime.fromtimestamp(time, UTC)),
    ),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3)
    ),
    max_leaves=8,
)


@pytest.mark.extended
@settings(max_examples=150, deadline=None, derandomize=True)
@given(PYTHON_VALUES)
def test_python_values_arrive_unchanged(ends: Ends, value: Any) -> None:
    body = ends.sealer.seal(b"", {"headers": {"n" * 255: value}}).body
    assert ends.opener.open(body).properties["headers"]["n" * 255] == value


def test_pikas_properties_survive_sealing(ends: Ends) -> None:
    headers = {"trace": b"\xff\0", "x-deduplication-header": b"\xfe", b"\xff": 1}
    given = pika.BasicProperties(timestamp=1_800_000_000, headers=headers, message_id=b"\xfd")
    sealed = ends.sealer.seal(b"1", vars(given))
    received = pika.BasicProperties()
    received.decode(b"".join(pika.BasicProperties(**sealed.properties, timestamp=5).encode()))
    got = ends.opener.open(sealed.body, vars(received), routing_key=b"\xff").properties
    assert got["timestamp"] == datetime.fromtimestamp(1_800_000_000, UTC)
    assert got["message_id"] == b"\xfd"
    assert got["headers"].items() >= headers.items()


@pytest.mark.parametrize(
    "wrong",
    [
        {"priority": 256},
        {"timestamp": -1},
        {"headers": {"a": 2**64}},
        {"headers": {"a": object()}},
        {"headers": {1: 1}},
        {"headers": {"n" * 256: 1}},
        {"expiration": 1000},
    ],
)
def test_a_value_that_amqp_lacks_is_the_fault_of_whoever_gave_it(ends: Ends, wrong: dict) -> None:
    with pytest.raises(UsageError):
        ends.sealer.seal(b"", wrong)
    with pytest.raises(BodyRefused):
        ends.opener.open(ends.sealer.seal(b"").body, wrong)


def test_a_consumer_takes_other_virtual_hosts_by_name(company: Company) -> None:
    opener = company.opener(vhost="hub", other_vhosts=["paris"])
    assert opener.open(company.sealer(vhost="paris").seal(b"1").body).body == b"1"
    with pytest.raises(RuleNotTaken):
        opener.open(company.sealer(vhost="staging").seal(b"1").body)
