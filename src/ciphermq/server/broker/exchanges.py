"""Exchanges, which decide the queues that a routing key leads to.

A *direct* exchange uses the bindings with exactly that key, a *fanout* exchange uses all of its
bindings. The bindings of a *topic* exchange are patterns of words separated by dots, as in AMQP
0.9.1: ``*`` matches one word, ``#`` matches any number of words, including none. The empty key has
no words.

The patterns are stored in a trie. A key is matched word by word, following all possible nodes at
once, so the work is at most words times nodes, whatever patterns untrusted clients bind.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType

_ONE: Final = "*"
_ANY: Final = "#"


class Matcher(Protocol):
    """An exchange's bindings, indexed for one type of exchange."""

    def add(self, key: str, queue: str) -> None: ...
    def remove(self, key: str, queue: str) -> None:
        """Remove a binding, which must have been added."""

    def match(self, key: str) -> Iterable[str]:
        """Return the names of the queues for a key, without duplicates."""


class DirectMatcher:
    """Matches the bindings whose key equals the routing key."""

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, None]] = {}

    def add(self, key: str, queue: str) -> None:
        """Bind `queue` with `key`."""
        self._queues.setdefault(key, {})[queue] = None

    def remove(self, key: str, queue: str) -> None:
        """Remove a binding, which must have been added."""
        queues = self._queues[key]
        del queues[queue]
        if not queues:
            del self._queues[key]

    def match(self, key: str) -> Iterable[str]:
        """Return the queues bound with `key`."""
        return self._queues.get(key, ())


class FanoutMatcher:
    """Matches all bindings. A queue may still be bound several times, with different keys."""

    def __init__(self) -> None:
        self._bound: dict[str, int] = {}

    def add(self, key: str, queue: str) -> None:
        """Bind `queue`; the key is ignored."""
        self._bound[queue] = self._bound.get(queue, 0) + 1

    def remove(self, key: str, queue: str) -> None:
        """Remove a binding, which must have been added."""
        self._bound[queue] -= 1
        if not self._bound[queue]:
            del self._bound[queue]

    def match(self, key: str) -> Iterable[str]:
        """Return all bound queues."""
        return self._bound


class _Node:
    """A node of the trie, for the patterns that begin with the words on the path to it."""

    __slots__ = ("queues", "stays", "words")

    def __init__(self, *, stays: bool = False) -> None:
        self.words: dict[str, _Node] = {}
        self.queues: dict[str, None] = {}
        self.stays = stays
        """Whether the node's word is "#", so that any further word leads to this node again."""

    def child(self, word: str) -> _Node:
        """Return the child for `word`; create it if necessary."""
        node = self.words.get(word)
        if node is None:
            node = self.words[word] = _Node(stays=word == _ANY)
        return node


class TopicMatcher:
    """Matches bindings whose pattern fits the key."""

    def __init__(self) -> None:
        self._root = _Node()

    def add(self, key: str, queue: str) -> None:
        """Bind `queue` with the pattern `key`."""
        node = self._root
        for word in _words(key):
            node = node.child(word)
        node.queues[queue] = None

    def remove(self, key: str, queue: str) -> None:
        """Remove a binding, which must have been added, and the branches that are empty then."""
        node = self._root
        path: list[tuple[_Node, str]] = []
        for word in _words(key):
            path.append((node, word))
            node = node.words[word]
        del node.queues[queue]
        for parent, word in reversed(path):
            child = parent.words[word]
            if child.queues or child.words:
                break
            del parent.words[word]

    def match(self, key: str) -> Iterable[str]:
        """Return the queues of all patterns that match `key`."""
        at: dict[_Node, None] = {}
        _enter(self._root, at)
        for word in _words(key):
            after: dict[_Node, None] = {}
            for node in at:
                if node.stays:
                    _enter(node, after)
                for step in (word, _ONE):
                    if (child := node.words.get(step)) is not None:
                        _enter(child, after)
            at = after
        return {queue: None for node in at for queue in node.queues}


def _enter(node: _Node | None, nodes: dict[_Node, None]) -> None:
    """Add `node` to `nodes`, together with its "#" child, that child's "#" child, and so on.

    "#" may match zero words, so a routing key that reaches `node` also reaches those children.
    """
    while node is not None and node not in nodes:
        nodes[node] = None
        node = node.words.get(_ANY)


def _words(key: str) -> list[str]:
    return key.split(".") if key else []


_MATCHERS: Final[dict[ExchangeType, type[Matcher]]] = {
    ExchangeType.DIRECT: DirectMatcher,
    ExchangeType.FANOUT: FanoutMatcher,
    ExchangeType.TOPIC: TopicMatcher,
}


class Exchange:
    """A declared exchange and its bindings."""

    def __init__(self, spec: ExchangeSpec) -> None:
        self.spec = spec
        self.bindings: dict[Binding, None] = {}
        self._matcher = _MATCHERS[spec.type]()

    def bind(self, binding: Binding) -> None:
        """Add a binding that doesn't exist yet."""
        self.bindings[binding] = None
        self._matcher.add(binding.routing_key, binding.queue)

    def unbind(self, binding: Binding) -> None:
        """Remove an existing binding."""
        del self.bindings[binding]
        self._matcher.remove(binding.routing_key, binding.queue)

    def match(self, key: str) -> list[str]:
        """Return the names of the queues that a batch with this key goes to, without duplicates."""
        return list(self._matcher.match(key))
