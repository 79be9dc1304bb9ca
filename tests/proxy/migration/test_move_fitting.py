"""Definitions as another RabbitMQ takes them, and back; arguments with their types."""

from __future__ import annotations

from typing import Any

import pytest

from ciphermq.proxy.migration import field_tables
from ciphermq.proxy.migration.compatibility import (
    Changes,
    equal_policy,
    equal_queue,
    fit,
    mirrored,
    quorum_queue,
)
from ciphermq.proxy.migration.definitions import Definitions, length_limit
from ciphermq.proxy.migration.vhost_drain import _capacity

pytestmark = pytest.mark.extended


def queue(name: str, **arguments: object) -> dict[str, Any]:
    canonical_arguments = {
        f"x-{each.replace('_', '-')}": value for each, value in arguments.items()
    }
    return {"name": name, "durable": True, "auto_delete": False, "arguments": canonical_arguments}


def test_converted_definitions_are_restored_on_the_way_back() -> None:
    old = Definitions.of(
        {
            "queues": [queue("mirrored", queue_mode="lazy"), queue("odd")],
            "policies": [{"name": "p", "definition": {"ha-mode": "all"}}],
            "bindings": [
                {
                    "source": "amq.topic",
                    "destination": "odd",
                    "destination_type": "queue",
                    "routing_key": "",
                    "arguments": {},
                }
            ],
        }
    )
    changes = Changes()
    changes.note("queues", old.queues["mirrored"], quorum_queue(old.queues["mirrored"]))
    changes.note("queues", old.queues["odd"], None)
    changes.note("policies", old.policies["p"], None)
    new = fit(old, changes)
    assert new.queues == {"mirrored": queue("mirrored", queue_type="quorum")}
    assert (new.policies, new.bindings) == ({}, {})
    back = fit(new, changes.inverted())
    assert (back.queues, back.policies) == (old.queues, old.policies)


def test_the_policy_with_the_highest_priority_decides_on_mirroring() -> None:
    """The policy with the highest priority counts."""
    policies = [
        {"name": "a", "pattern": "^m", "priority": 1, "definition": {"ha-mode": "all"}},
        {"name": "b", "pattern": "^mine", "priority": 2, "definition": {"max-length": 3}},
        {"name": "c", "pattern": "(?<", "priority": 3, "definition": {}},
    ]
    names = [queue("m"), queue("mine"), queue("other"), queue("mq", queue_type="quorum")]
    brief = queue("mbrief") | {"durable": False}
    assert mirrored(Definitions.of({"queues": [*names, brief], "policies": policies})) == ["m"]


def test_settings_that_only_older_brokers_know_are_left_out() -> None:
    policy = {"name": "p", "definition": {"ha-mode": "all", "max-length": 3, "queue-mode": "lazy"}}
    assert equal_policy(policy) == {"name": "p", "definition": {"max-length": 3}}
    assert equal_policy({"name": "p", "definition": {"ha-mode": "all"}}) is None
    assert equal_queue(queue("q", queue_mode="lazy", expires=5)) == queue("q", expires=5)


@pytest.mark.parametrize(
    ("arguments", "policy", "limit"),
    [
        ({"x-max-length": 5, "x-overflow": "reject-publish"}, {}, 5),
        ({"x-max-length": 5}, {"overflow": "reject-publish-dlx", "max-length": 3}, 3),
        ({"x-max-length": 5}, {}, None),
        ({"x-overflow": "reject-publish"}, {}, None),
    ],
)
def test_the_length_limit_comes_from_arguments_and_policy(
    arguments: dict[str, Any], policy: dict[str, Any], limit: int | None
) -> None:
    thing = {"arguments": arguments, "effective_policy_definition": policy}
    assert length_limit(thing) == limit


def test_no_capacity_is_freed_in_a_queue_that_drops_requeued_messages() -> None:
    bounded = queue("q", queue_type="quorum", max_length=5, overflow="reject-publish")
    assert _capacity(bounded) == 5
    strict = queue("q", delivery_limit=0)["arguments"]
    assert _capacity(bounded | {"arguments": bounded["arguments"] | strict}) is None


@pytest.mark.parametrize(
    ("value", "typed"),
    [
        ("undefined", ("void", None)),
        ("Not UTF-8, base64 is: AP8=", ("binary", b"\x00\xff")),
        (1.15, ("decimal", (1, 15))),
        (2.15, ("decimal", (2, 150))),
        (5, ("signedint", 5)),
        (5, ("timestamp", 5)),
        ({"a": 1}, ("table", [("a", ("long", 1))])),
        ([1, "x"], ("array", [("signedint", 1), ("longstr", b"x")])),
    ],
)
def test_field_types_that_the_api_hides_are_among_the_candidates(
    value: object, typed: field_tables.Typed
) -> None:
    assert not field_tables.is_plain({"key": value})
    assert [("key", typed)] in list(field_tables.possible({"key": value}))


def test_texts_and_flags_are_plain() -> None:
    assert field_tables.is_plain({"x-match": "all", "urgent": True})
