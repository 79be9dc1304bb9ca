"""Who may do what, as a table."""

from __future__ import annotations

from itertools import product

import pytest

from ciphermq.errors import AccessRefused
from ciphermq.server.access.policy import (
    BROKER,
    DEFAULT_EXCHANGE,
    RIGHTS,
    Access,
    Action,
    Resource,
    ResourceKind,
    queue_to_declare,
)
from ciphermq.server.settings import AccessRule, AccessSection

OWNER, MEMBER, OTHER, ADMIN = "alice", "carol", "bob", "admin"
ACCESS = Access(AccessSection(administrators=("admin", "root")))

# Who may: o the owner, m a member of a group, a an administrator, x anybody else.
EXPECTED = {
    (Action.PUBLISH, ResourceKind.DEFAULT_EXCHANGE): "oax",
    (Action.PUBLISH, ResourceKind.EXCHANGE): "oa",
    (Action.PUBLISH, ResourceKind.QUEUE): "oa",
    (Action.PUBLISH, ResourceKind.INBOX): "oa",
    (Action.PUBLISH, ResourceKind.PAYLOAD): "o",
    (Action.DECLARE, ResourceKind.PAYLOAD): "o",
    (Action.DELETE, ResourceKind.PAYLOAD): "oa",
    (Action.PEEK, ResourceKind.PAYLOAD): "oa",
    (Action.SEE, ResourceKind.PAYLOAD): "oa",
    (Action.READ, ResourceKind.DELIVERY): "o",
    (Action.PUBLISH, ResourceKind.GROUP): "oa",
    (Action.CONSUME, ResourceKind.QUEUE): "oa",
    (Action.CONSUME, ResourceKind.INBOX): "o",
    (Action.CONSUME, ResourceKind.GROUP): "om",
    (Action.DECLARE, ResourceKind.QUEUE): "oax",
    (Action.DECLARE, ResourceKind.EXCHANGE): "oax",
    (Action.DELETE, ResourceKind.QUEUE): "oa",
    (Action.DELETE, ResourceKind.INBOX): "oa",
    (Action.DELETE, ResourceKind.GROUP): "oa",
    (Action.DELETE, ResourceKind.EXCHANGE): "oa",
    (Action.BIND, ResourceKind.QUEUE): "oa",
    (Action.BIND, ResourceKind.INBOX): "oa",
    (Action.BIND, ResourceKind.GROUP): "oa",
    (Action.BIND, ResourceKind.EXCHANGE): "oa",
    (Action.SHARE_ROUTE, ResourceKind.EXCHANGE): "a",
    (Action.PURGE, ResourceKind.QUEUE): "oa",
    (Action.PURGE, ResourceKind.INBOX): "oa",
    (Action.PURGE, ResourceKind.GROUP): "oa",
    (Action.PEEK, ResourceKind.QUEUE): "oa",
    (Action.PEEK, ResourceKind.INBOX): "oa",
    (Action.PEEK, ResourceKind.GROUP): "oa",
    (Action.REDRIVE, ResourceKind.QUEUE): "oa",
    (Action.DEAD_LETTER, ResourceKind.QUEUE): "oa",
    (Action.DEAD_LETTER, ResourceKind.INBOX): "oa",
    (Action.DEAD_LETTER, ResourceKind.GROUP): "oa",
    (Action.UPDATE, ResourceKind.QUEUE): "oa",
    (Action.UPDATE, ResourceKind.INBOX): "oa",
    (Action.UPDATE, ResourceKind.GROUP): "oa",
    (Action.SEE, ResourceKind.QUEUE): "oa",
    (Action.SEE, ResourceKind.INBOX): "oa",
    (Action.SEE, ResourceKind.GROUP): "oma",
    (Action.SEE, ResourceKind.EXCHANGE): "oa",
    (Action.SEE, ResourceKind.BATCH): "oa",
    (Action.SEE, ResourceKind.CLIENT): "oa",
    (Action.SEE, ResourceKind.BROKER): "a",
    (Action.RESEND, ResourceKind.BATCH): "o",
    (Action.READ, ResourceKind.KEY_RECORD): "oax",
    (Action.READ, ResourceKind.REVOCATION_LIST): "oax",
    (Action.READ, ResourceKind.AUDIT_HEAD): "oax",
    (Action.REGISTER_KEY, ResourceKind.CLIENT): "o",
    (Action.RENEW, ResourceKind.CLIENT): "o",
    (Action.REGISTER_KEY, ResourceKind.GROUP): "o",
}


@pytest.mark.parametrize("kind", list(ResourceKind))
def test_each_action_on_each_resource_is_allowed_as_the_table_says(kind: ResourceKind) -> None:
    members = {MEMBER} if kind is ResourceKind.GROUP else ()
    resource = Resource(kind, "thing", OWNER, frozenset(members))
    for action in Action:
        allowed = EXPECTED.get((action, kind), "")
        for who, client in (("o", OWNER), ("a", ADMIN), ("x", OTHER)):
            assert ACCESS.decide(client, action, resource) == (who in allowed), (action, client)
        assert ACCESS.decide(MEMBER, action, resource) == bool({"m", "x"} & {*allowed}), action


def test_allow_all_makes_everyone_an_administrator() -> None:
    everyone = Access(AccessSection(administrators=(), allow_all=True))
    for action, kind in product(Action, ResourceKind):
        resource = Resource(kind, "thing", OWNER)
        expected = ACCESS.decide(ADMIN, action, resource)
        assert everyone.decide(OTHER, action, resource) == expected, (action, kind)


def test_the_table_has_no_rows_that_are_not_expected() -> None:
    assert set(RIGHTS) == set(EXPECTED)


def test_a_refusal_names_the_client_the_action_and_who_is_allowed() -> None:
    with pytest.raises(AccessRefused, match=r"'bob'.*consume.*'alice'.*owner"):
        ACCESS.require("bob", Action.CONSUME, Resource(ResourceKind.INBOX, "alice", "alice"))
    with pytest.raises(AccessRefused, match=r"owner.*administrator"):
        ACCESS.require("bob", Action.PURGE, Resource(ResourceKind.QUEUE, "jobs", "alice"))
    with pytest.raises(AccessRefused, match=r"'jobs'.*none"):
        ACCESS.require("bob", Action.CONSUME, Resource(ResourceKind.QUEUE, "jobs"))
    with pytest.raises(AccessRefused, match=r"status.*administrator"):
        ACCESS.require("bob", Action.SEE, BROKER)
    with pytest.raises(AccessRefused, match=r"default exchange.*nobody"):
        ACCESS.require("admin", Action.BIND, DEFAULT_EXCHANGE)
    ACCESS.require("root", Action.SEE, BROKER)


def test_rules_neither_add_nor_remove_members() -> None:
    rules = (
        AccessRule(clients=("carol",), actions=("peek",), objects=("queue:other",)),
        AccessRule(clients=("bob",), actions=("administer",), objects=("queue:alice/*",)),
    )
    access = Access(AccessSection(administrators=("admin",), rules=rules))
    group = Resource(ResourceKind.GROUP, "alice/jobs", "alice", frozenset({"alice", "carol"}))
    assert access.decide("carol", Action.CONSUME, group)
    assert access.decide("carol", Action.SEE, group)
    assert not access.decide("carol", Action.PURGE, group)
    assert access.decide("bob", Action.PURGE, group)
    for other in ("bob", "admin"):
        with pytest.raises(AccessRefused, match="members"):
            access.require(other, Action.CONSUME, group)


def test_an_unowned_queue_belongs_to_the_administrator() -> None:
    thing = Resource(ResourceKind.QUEUE, "jobs")
    assert ACCESS.decide("admin", Action.CONSUME, thing)
    assert not ACCESS.decide("bob", Action.CONSUME, thing)
    assert not ACCESS.decide("", Action.CONSUME, Resource(ResourceKind.QUEUE, "jobs", "alice"))


def test_inboxes_and_dead_letter_queues_cannot_be_declared() -> None:
    with pytest.raises(AccessRefused, match="dead-letter"):
        queue_to_declare("dead.jobs", "alice")
    with pytest.raises(AccessRefused, match="inbox"):
        queue_to_declare("alice", "alice")
    assert queue_to_declare("jobs", "alice") == Resource(ResourceKind.QUEUE, "jobs", "alice")
