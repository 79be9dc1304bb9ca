"""Finds what new access rules allow that the former rules refused."""

from __future__ import annotations

from collections.abc import Iterator

from ciphermq.server.settings.access_rules import AccessSection


def widenings(before: AccessSection, after: AccessSection) -> Iterator[str]:
    """Yield a sentence for each change that can give a client a right.

    Patterns are compared as text, so replacing a pattern with a narrower one is reported too.
    """
    if before.allow_all:
        return
    if after.allow_all:
        yield "every client is an administrator"
    if (before.default_exchange, after.default_exchange) == ("closed", "open"):
        yield "every client may publish to every queue"
    if (before.foreign_dead_letters, after.foreign_dead_letters) == ("refuse", "warn"):
        yield "dead letters may go into other clients' queues"
    for client in sorted({*after.administrators} - {*before.administrators}):
        yield f"{client} is an administrator"
    for client in sorted(_restricted(before) - _restricted(after)):
        yield f"no rule restricts {client} any more"
    for client, action, target in sorted(_grants(after) - _grants(before)):
        yield f"{client} may {action} {target}"


def _restricted(section: AccessSection) -> set[str]:
    rules = [rule for rule in section.rules if rule.replaces_ownership]
    return {client for rule in rules for client in section.clients_of(rule)}


def _grants(section: AccessSection) -> set[tuple[str, str, str]]:
    return {
        (client, action, target)
        for rule in section.rules
        for client in section.clients_of(rule)
        for action in rule.actions
        for target in rule.objects
    }
