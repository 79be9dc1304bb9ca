"""Finds the rights that a client loses when the access rules change."""

from __future__ import annotations

from collections.abc import Iterator

from ciphermq._common.patterns import matches
from ciphermq.server.access.policy import Access


def narrowings(client: str, before: Access, after: Access) -> Iterator[str]:
    """Yield a sentence for each change that can take a right from `client`."""
    if after.is_administrator(client):
        return
    if before.is_administrator(client):
        yield "it is no longer an administrator"
    if before.default_exchange_open and not after.default_exchange_open:
        yield "it needs a rule to publish to another client's queue, for replies and receipts too"
    if after.refuses_foreign_dead_letters and not before.refuses_foreign_dead_letters:
        yield "it needs a rule to send dead letters into another client's queue"
    if after.has_rules(client) and not before.has_rules(client):
        yield (
            "it needs a rule to declare or use even its own queues and exchanges, because it now "
            "has a rule without keep_ownership = true"
        )
    kept = after.grants(client)
    for action, target in before.grants(client):
        # Check whether a new rule still grants this right. To compare two patterns, match the old
        # pattern's text, with its stars read as plain characters, against the new pattern. If it
        # matches, the new pattern matches every name that the old one does.
        if not any(
            granted in {action, "administer"}
            and each.kind == target.kind
            and matches(each.name, target.name)
            for granted, each in kept
        ):
            yield f"no rule grants it {action} on {target} any more"
