"""Patterns in which ``*`` stands for any characters, or for a word of a routing key."""

from __future__ import annotations


def matches(pattern: str, text: str) -> bool:
    """Return whether `text` matches `pattern`, in which ``*`` stands for any characters.

    There is no backtracking, so a client can't make this slow by its choice of a queue's name.
    """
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
    """Return whether `routing_key` matches the pattern of a topic binding.

    In the pattern, ``*`` matches one word, and ``#`` any number of words.
    """
    words = routing_key.split(".") if routing_key else []
    end = len(words)
    reached = {0}
    """The positions in `words` at which the rest of the pattern may continue to match. There can be
    several, because ``#`` matches any number of words.
    """
    for part in pattern.split(".") if pattern else []:
        if part == "#":
            reached = set(range(min(reached), end + 1))
        else:
            reached = {at + 1 for at in reached if at < end and part in ("*", words[at])}
        if not reached:
            return False
    return end in reached


def topics_overlap(first: str, second: str) -> bool:
    """Return whether some routing key matches both topic patterns."""
    ours = first.split(".") if first else []
    theirs = second.split(".") if second else []
    reached = {(0, 0)}
    """The pairs of positions at which matching may continue. (i, j) means that both patterns can
    match the same beginning of a routing key, and then continue with `ours[i:]` and `theirs[j:]`.
    """
    for i, our in enumerate([*ours, None]):
        for j, their in enumerate([*theirs, None]):
            if (i, j) not in reached:
                continue
            # One of the patterns is at a "#". If the "#" matches no more words, its own pattern
            # advances. If it matches the other pattern's next part, the other pattern advances.
            if "#" in (our, their):
                reached |= {(i + 1, j), (i, j + 1)}
            elif our == their or "*" in (our, their):
                reached.add((i + 1, j + 1))
    return (len(ours), len(theirs)) in reached
