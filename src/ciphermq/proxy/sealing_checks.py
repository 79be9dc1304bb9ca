"""Finds mistakes in the rules that say which messages the proxy encrypts and accepts.

If a mistyped rule matches nothing, the messages that it was meant for fall under a more lenient
rule, or under none. So a rule that looks mistyped is refused.

Only control commands and configuration files are checked. The configuration that a restarted proxy
inherits from the old process is not checked. So the proxy keeps working even if that configuration
has faulty rules, and the operator can delete them one by one.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final
from urllib.parse import unquote

from ciphermq._common.patterns import matches, matches_topic
from ciphermq.errors import ProxyError
from ciphermq.proxy.model import ConsumeRule, PublishRule, SealingSettings

_OPTIONS: Final = frozenset(
    {"REQUIRED", "OPTIONAL", "SIGNED", "UNCHANGED", "REROUTED", "AGE", "REFUSED", "FROM"}
)
"""The option keywords of SEAL CONSUME.

If the user leaves out an argument such as the senders, the next keyword is parsed as that argument,
and its option silently has no effect. So these words are refused as names.
"""
_ROUTE_CHECKS: Final = (False, None, True)
"""The values of a consume rule's `unchanged`, from the most lenient to the strictest."""
_DEFAULT_EXCHANGE: Final = frozenset({"amq.default", "(AMQP default)"})
"""The default exchange's name in RabbitMQ's permissions and on its management page."""
_QUOTED: Final = re.compile("[\"'\u2018\u201c].*[\"'\u2019\u201d]")


def check_settings(settings: SealingSettings, mapped: Collection[str]) -> None:
    """Raise `ProxyError` for a mistake in the sealing rules of a configuration file.

    `mapped` holds the virtual hosts that are explicitly mapped to a farm or backend.
    """
    for vhost in sorted(settings.vhosts):
        check_vhost(vhost, mapped)
    publish: dict[str, list[PublishRule]] = defaultdict(list)
    for rule in settings.publish:
        check_publish_rule(rule, strict=settings.is_strict)
        publish[rule.vhost].append(rule)
    for rules in publish.values():
        check_order(rules)
    earlier: dict[str, dict[str, ConsumeRule]] = defaultdict(dict)
    patterns: dict[str, list[ConsumeRule]] = defaultdict(list)
    for queues in settings.consume:
        check_consume_rule(queues)
        first = earlier[queues.vhost].get(queues.queue) or next(
            (one for one in patterns[queues.vhost] if shadows_queues(one, queues)), None
        )
        if first is not None and not _as_strict(first, queues):
            raise ProxyError(
                f"The consume rule for '{first.queue}' comes first, and matches every queue of "
                f"the one for '{queues.queue}': put that one in front, or delete it."
            )
        earlier[queues.vhost].setdefault(queues.queue, queues)
        if "*" in queues.queue:
            patterns[queues.vhost].append(queues)


def check_vhost(vhost: str, mapped: Collection[str]) -> None:
    """Raise `ProxyError` if a vhost's name looks like a mistake, such as a pattern or quoted name.

    A name in `mapped` is always accepted, because the operator has also mapped it to a farm or
    backend.
    """
    if vhost in mapped:
        return
    if not vhost:
        problem = "is empty: RabbitMQ's default virtual host is /"
    elif "*" in vhost or vhost == "#":
        problem = "looks like a pattern, but a rule names one virtual host"
    elif (decoded := unquote(vhost)) != vhost:
        problem = f"is written as in a URL: write {decoded!r}"
    elif _has_stray_characters(vhost):
        problem = "has quotes, spaces or invisible characters"
    else:
        return
    raise ProxyError(
        f"The virtual host {vhost!r} {problem}. If it really has this name, give it a MAP first."
    )


def check_publish_rule(rule: PublishRule, *, strict: bool) -> None:
    """Raise `ProxyError` for a rule that would not seal what its author intends."""
    where = f"The publish rule '{rule.name}'"
    if not rule.receivers:
        if rule.signed:
            raise ProxyError(f"{where} is signed but has no receivers: it would seal nothing.")
        if strict and not rule.plain:
            raise ProxyError(
                f"{where} has no receivers, so RabbitMQ would read its messages. Name them, or say "
                "that this is meant with PLAIN (plain = true)."
            )
        # A typo in a pattern makes a rule miss its messages, which may then be sent unencrypted.
        # This rule would not encrypt them anyway, so its patterns need no check.
        return
    if rule.plain:
        raise ProxyError(f"{where} is plain and has receivers: choose one.")
    if rule.exchange in _DEFAULT_EXCHANGE:
        raise ProxyError(f'{where} names {rule.exchange!r}: the default exchange is "".')
    _check_name_pattern(where, "exchange", rule.exchange)
    if _has_stray_characters(rule.routing_key):
        raise ProxyError(f"{where} has quotes or spaces around {rule.routing_key!r}.")
    for word in rule.routing_key.split("."):
        if len(word) > 1 and ("*" in word or word.endswith("#")):
            raise ProxyError(
                f"{where} has {word!r} in its routing key, but * and # stand only for whole "
                "words, as in orders.* and orders.#"
            )


def check_consume_rule(rule: ConsumeRule) -> None:
    """Raise `ProxyError` for a rule that would not check what its author intends."""
    where = f"The consume rule for '{rule.queue}'"
    _check_name_pattern(where, "queue", rule.queue)
    for name in (*rule.senders, rule.refused, *rule.other_vhosts):
        if name in _OPTIONS or name.upper() == "REQUIRED":
            raise ProxyError(f"{where} has the option {name} in the place of a name.")
    if rule.refused == rule.queue:
        raise ProxyError(f"{where} would put refused messages back into that queue for ever.")


def check_order(rules: Sequence[PublishRule]) -> None:
    """Raise `ProxyError` if an encrypting rule is hidden by an earlier rule that protects less.

    `rules` are the publish rules of one virtual host, in order. The first matching rule applies, so
    a rule is hidden if an earlier one matches all of its messages.
    """
    earlier: dict[tuple[str, str], PublishRule] = {}
    patterns: list[PublishRule] = []
    for rule in rules:
        route = rule.exchange, rule.routing_key
        first = earlier.get(route) or next((one for one in patterns if shadows(one, rule)), None)
        if first is not None and rule.receivers and not _as_private(first, rule):
            raise ProxyError(
                f"The rule '{first.name}' comes first, and matches all that '{rule.name}' would: "
                f"put '{rule.name}' in front, or delete it."
            )
        earlier.setdefault(route, rule)
        if "*" in rule.exchange or "*" in rule.routing_key or "#" in rule.routing_key:
            patterns.append(rule)


def shadows(first: PublishRule, second: PublishRule) -> bool:
    """Return whether the rule `first` matches every message that `second` matches.

    The check is conservative: it may return False in complex cases where the answer is yes.
    """
    if first.vhost != second.vhost or not matches(first.exchange, second.exchange):
        return False
    # Build sample routing keys from the second rule's pattern, and test whether the first rule
    # matches them. A "#" stands for any number of words, so only a "#" in the first rule can cover
    # it. So build two samples: one in which each "#" is replaced by no words, and one in which it
    # is replaced by more words than the first rule's pattern has.
    words = len(first.routing_key.split(".")) + 1
    keys = (
        ".".join(
            part for word in second.routing_key.split(".") for part in _placeholders(word, count)
        )
        for count in ((0, words) if "#" in second.routing_key else (0,))
    )
    return all(matches_topic(first.routing_key, key) for key in keys)


def shadows_queues(first: ConsumeRule, second: ConsumeRule) -> bool:
    """Whether the first rule matches every queue that the second one does."""
    return first.vhost == second.vhost and matches(first.queue, second.queue)


def _as_private(first: PublishRule, second: PublishRule) -> bool:
    """Return whether the rule `first` encrypts, and has no receiver that `second` lacks."""
    return bool(first.receivers) and set(first.receivers) <= set(second.receivers)


def _as_strict(first: ConsumeRule, second: ConsumeRule) -> bool:
    """Return whether the rule `first` refuses every message that `second` refuses."""
    return (
        first.requires_seals >= second.requires_seals
        and first.signed >= second.signed
        and _ROUTE_CHECKS.index(first.unchanged) >= _ROUTE_CHECKS.index(second.unchanged)
        and (first.max_age or math.inf) <= (second.max_age or math.inf)
        and set(first.rules) <= set(second.rules)
        and set(first.senders) <= set(second.senders)
        and set(first.other_vhosts) <= set(second.other_vhosts)
    )


def _placeholders(word: str, count: int) -> list[str]:
    """Expand one word of a routing key pattern into words that only a wildcard can match.

    "*" becomes one such word, and "#" becomes `count` of them. Other words are returned unchanged.
    """
    return ["\0"] * count if word == "#" else ["\0" if word == "*" else word]


def _check_name_pattern(where: str, what: str, pattern: str) -> None:
    if "#" in pattern.split("."):
        raise ProxyError(f"{where} has # in its {what}: there, any characters are written *.")
    if _has_stray_characters(pattern):
        raise ProxyError(f"{where} has quotes or spaces around its {what} {pattern!r}.")


def _has_stray_characters(name: str) -> bool:
    """Whether pasting has left spaces or quotes around a name, or invisible characters in it."""
    return name != name.strip() or not name.isprintable() or _QUOTED.fullmatch(name) is not None
