"""Patterns in which ``*`` stands for any characters, or for a word of a routing key."""

from __future__ import annotations


def matches(pattern: str, text: str) -> bool:
    """Whether `text` matches `pattern`. The time is proportional to their lengths, whatever name a
    client chooses for a queue."""
    first, *others = pattern.split("*")
    if not others:
        return text == pattern
    *middle, last = others
    end = len(text) - len(last)
    if len(first) > end or not (text.startswith(first) and text.endswith(last)):
        return False
    at = len(first)
    for part in middle:
        found = text.find(part, at, end)
        if found < 0:
            return False
        at = found + len(part)
    return True


def matches_topic(pattern: str, routing_key: str) -> bool:
    """Whether a topic exchange would take the key for a binding with this pattern: ``*`` is one
    word, ``#`` any number of them."""
    words = routing_key.split(".") if routing_key else []
    end = len(words)
    reached = {0}
    """How many words the pattern can have matched so far."""
    for part in pattern.split(".") if pattern else []:
        if part == "#":
            reached = set(range(min(reached), end + 1))
        else:
            reached = {at + 1 for at in reached if at < end and part in ("*", words[at])}
        if not reached:
            return False
    return end in reached


def topics_overlap(first: str, second: str) -> bool:
    """Whether some routing key matches both patterns of a topic exchange."""
    ours = first.split(".") if first else []
    theirs = second.split(".") if second else []
    reached = {(0, 0)}
    """How many parts of each pattern the beginning of one key can have matched."""
    for i, our in enumerate([*ours, None]):
        for j, their in enumerate([*theirs, None]):
            if (i, j) not in reached:
                continue
            if "#" in (our, their):  # it ends here, or takes the other pattern's next part
                reached |= {(i + 1, j), (i, j + 1)}
            elif our == their or "*" in (our, their):
                reached.add((i + 1, j + 1))
    return (len(ours), len(theirs)) in reached
