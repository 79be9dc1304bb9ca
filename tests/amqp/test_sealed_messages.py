"""Sealing and opening with `ciphermq.amqp`. Each check is tested with the attack that it stops."""

from __future__ import annotations

import shutil
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from ciphermq import amqp
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.opener import AMQP_KEY_SPAN
from ciphermq.errors import (
    BadSignature,
    BatchError,
    BatchTooOld,
    BodyRefused,
    MessageMoved,
    NotForThisReceiver,
    NotSealed,
    RuleNotTaken,
    SenderNotAllowed,
    SenderRevoked,
    UnknownReceiver,
    UsageError,
)
from support.hookless_fork import each_fork, in_child
from support.rabbit.sealed_amqp import Company

PROPERTIES = {
    "content_type": "application/json",
    "headers": {"task": "pay", "nested": {"list": [1, "two", {"three": True}]}},
    "delivery_mode": 2,
    "correlation_id": "c-1",
    "message_id": "m-1",
    "timestamp": datetime(2026, 1, 2, tzinfo=UTC),
}


def test_a_message_arrives_as_it_was_published(company: Company) -> None:
    sealer, opener = company.sealer(), company.opener()
    sealed = sealer.seal("2 chairs", PROPERTIES, exchange="orders", routing_key="eu.1")
    assert b"chairs" not in sealed.body
    assert sealed.properties == {"content_type": property_list.CONTENT_TYPE, "delivery_mode": 2}
    got = opener.open(sealed.body, sealed.properties, exchange="orders", routing_key="eu.1")
    assert (got.body, got.sender, got.exchange, got.routing_key) == (
        b"2 chairs", "shop", "orders", "eu.1"
    )  # fmt: skip
    headers = got.properties.pop("headers")
    assert headers.pop("x-ciphermq-sender") == "shop"
    assert headers.pop("x-ciphermq-id") == got.id
    assert got.properties | {"headers": headers} == PROPERTIES
    ids = {opener.open(sealer.seal(b"").body).id for _ in range(100)}
    assert len(ids) == 100
    assert got.id not in ids


def test_a_required_signature_must_be_present_and_valid(company: Company) -> None:
    sealed = company.sealer(signed=True).seal(b"1")
    assert company.opener(signed=True).open(sealed.body).body == b"1"
    assert company.opener().open(sealed.body).body == b"1"
    with pytest.raises(BadSignature):
        company.opener(signed=True).open(company.sealer().seal(b"1").body)
    other = company.sealer(signed=True).seal(b"1").body
    with pytest.raises(BatchError):
        company.opener().open(sealed.body[:-40] + other[-40:])


def test_every_changed_byte_is_noticed(company: Company) -> None:
    body = company.sealer().seal(b"2 chairs").body
    opener = company.opener()
    opener.open(body)
    for at in [*range(0, len(body), 37), *range(len(body) - 60, len(body))]:
        changed = bytearray(body)
        changed[at] ^= 1
        with pytest.raises(BatchError):
            opener.open(bytes(changed))
    for size in (0, 4, 9, 11, 500, len(body) - 1):
        with pytest.raises(BatchError):
            opener.open(body[:size])


def test_a_message_moved_to_another_rule_vhost_or_key_is_detected(company: Company) -> None:
    body = company.sealer().seal(b"1", exchange="orders", routing_key="create").body
    with pytest.raises(RuleNotTaken, match="'orders'"):
        company.opener(rules="refunds").open(body)
    with pytest.raises(RuleNotTaken, match="virtual host"):
        company.opener(vhost="test").open(body)
    with pytest.raises(MessageMoved):
        company.opener(unchanged=True).open(body, exchange="orders", routing_key="cancel")
    got = company.opener().open(body, exchange="orders", routing_key="cancel")
    assert got.routing_key == "create"
    assert got.properties["headers"]["x-ciphermq-reported-routing-key"] == "cancel"


def test_unauthorised_senders_and_receivers_are_refused(company: Company) -> None:
    with pytest.raises(SenderNotAllowed, match="'eve'"):
        company.opener().open(company.sealer("eve").seal(b"1").body)
    with pytest.raises(NotForThisReceiver):
        company.opener("eve").open(company.sealer().seal(b"1").body)
    with pytest.raises(UnknownReceiver, match="nobody"):
        company.sealer(to="nobody").seal(b"1")
    with pytest.raises(NotSealed):
        company.opener().open(b"1 chair")
    forged = {"headers": {"x-ciphermq-sender": "shop", "a": 1}}
    assert company.opener(required=False).open(b"1 chair", forged).properties == {
        "headers": {"a": 1}
    }


def test_a_receiver_cannot_put_messages_under_a_key_batch_of_its_own(company: Company) -> None:
    """Eve opens a message that shop sends to her and billing, so she knows the session key."""
    sealer = company.sealer(to=["billing", "eve"])
    body = sealer.seal(b"1").body
    own = company.sealer("eve").renew()
    moved = own.head + body[len(amqp_format.head_of(body)) :]
    with pytest.raises(BodyRefused):
        company.opener(senders=["shop", "eve"]).open(moved)


def test_properties_that_rabbitmq_sets_are_merged_with_the_sealed_ones(company: Company) -> None:
    given = {
        "headers": {"CC": ["a"], "BCC": ["b"], "x-death": [{"count": 9}], "x": 1},
        "expiration": "1000",
        "user_id": "admin",
        "reply_to": "amq.rabbitmq.reply-to",
    }
    sealed = company.sealer().seal(b"1", given)
    outer = dict(sealed.properties)
    assert outer["headers"] == {"CC": ["a"], "BCC": ["b"], "x-death": [{"count": 9}]}
    outer["headers"] = {"x-death": [{"count": 1}], "x": 2, "x-ciphermq-sender": "eve"}
    outer["reply_to"] = "amq.rabbitmq.reply-to.g1h2"
    del outer["expiration"]
    del outer["user_id"]
    got = company.opener().open(sealed.body, outer).properties
    headers = got.pop("headers")
    assert got == {"reply_to": "amq.rabbitmq.reply-to.g1h2"}
    assert headers["x-ciphermq-sender"] == "shop"
    assert (headers["x"], headers["x-death"], headers["CC"]) == (1, [{"count": 1}], ["a"])
    assert "BCC" not in headers


def test_a_message_older_than_max_age_is_refused(
    company: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    sealer, opener = company.sealer(), company.opener(max_age=3600)
    old = sealer.seal(b"1").body
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + 7500 * 10**9)
    with pytest.raises(BatchTooOld, match="over 3600 s"):
        opener.open(old)
    assert company.opener(max_age=None).open(old).body == b"1"
    key = sealer.key
    assert key is None, "a data key was used for over an hour"
    assert opener.open(sealer.seal(b"2").body).body == b"2"


def test_former_receivers_cannot_write_later_messages(
    company: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    sealer = company.sealer()
    key = sealer.renew()
    late = key.created_ms + (AMQP_KEY_SPAN + 10) * 1000
    body = key.seal(late, amqp_format.route(b"", b""), b"\0\0", b"1")
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + 4000 * 10**9)
    with pytest.raises(BatchTooOld, match="in use"):
        company.opener().open(body)


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_forked_child_has_keys_of_its_own(company: Company, fork) -> None:
    sealer = company.sealer()
    bodies = [sealer.seal(b"1").body]
    bodies += [in_child(lambda: sealer.seal(b"1").body, fork) for _ in range(2)]
    assert len({amqp_format.head_of(body) for body in bodies}) == 3
    assert [company.opener().open(body).body for body in bodies] == [b"1"] * 3
    assert amqp_format.head_of(sealer.seal(b"1").body) == amqp_format.head_of(bodies[0])


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_key_from_before_a_fork_refuses_to_seal(company: Company, fork) -> None:
    key = company.sealer().renew()

    def seal() -> None:
        with pytest.raises(RuntimeError, match="fork"):
            key.seal(key.created_ms, amqp_format.route(b"", b"orders"), b"", b"1")

    in_child(seal, fork)


def test_a_revoked_sender_is_refused(tmp_path: Path) -> None:
    company = Company(tmp_path)
    body = company.sealer().seal(b"1").body
    assert company.opener().open(body).body == b"1"
    company.deployment.revoke("shop")
    shutil.copy(company.deployment.ca_dir / "crl.pem", company.keys)
    with pytest.raises(SenderRevoked):
        company.opener().open(body)


def test_invalid_arguments_are_usage_errors(company: Company) -> None:
    with pytest.raises(UsageError):
        company.sealer(rule="")
    with pytest.raises(UsageError):
        company.sealer(to=[])
    with pytest.raises(UsageError):
        company.sealer().seal(b"", {"no_such": 1})
    with pytest.raises(UsageError):
        company.sealer().seal(b"", routing_key="x" * 256)
    with pytest.raises(UsageError):
        amqp.AmqpSealer("a", company.deployment.identity("shop"), "b", keys="/no/such/folder")
