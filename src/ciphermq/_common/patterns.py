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
    """Each number of the key's leading words that the pattern can have matched so far."""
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
    """The pairs (i, j) for which some prefix of a key matches both the first i parts of `first` and
    the first j parts of `second`."""
    for i, our in enumerate([*ours, None]):
        for j, their in enumerate([*theirs, None]):
            if (i, j) not in reached:
                continue
            # A "#" may match zero more words, so step past it. Or it may match the words of the
            # other pattern's next part, so step past that part.
            if "#" in (our, their):
                reached |= {(i + 1, j), (i, j + 1)}
            elif our == their or "*" in (our, their):
                reached.add((i + 1, j + 1))
    return (len(ours), len(theirs)) in reached
