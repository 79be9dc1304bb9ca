"""Which messages share a batch."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ciphermq.client.sending.batching import Batcher, BatchGroup, BatchItem
from ciphermq.client.sending.splitting import BatchSplitter
from ciphermq.protocol.body import HEAD_SIZE, decode, encoded_size
from ciphermq.protocol.message import OutgoingMessage

MANY = 1000


class Item(BatchItem):
    def __init__(self, content: str, size: int, expires_ms: int = 0) -> None:
        super().__init__(size, expires_ms)
        self.content = content


def take(batcher: Batcher[Item], *, unconfirmed: int = 0) -> list[str] | None:
    group = batcher.take(unconfirmed)
    return None if group is None else [item.content for item in group.items]


def test_alone_a_message_goes_at_once() -> None:
    batcher: Batcher[Item] = Batcher()
    batcher.add(Item("a", 20))
    assert take(batcher) == ["a"]
    assert take(batcher) is None


def test_what_arrives_while_a_batch_is_out_goes_together() -> None:
    batcher: Batcher[Item] = Batcher()
    for name in "abc":
        batcher.add(Item(name, 20))
        assert take(batcher, unconfirmed=MANY) is None
    assert batcher.count == 3
    assert batcher.size == 60
    assert take(batcher) == ["a", "b", "c"]
    assert (batcher.count, batcher.size) == (0, 0)


def test_messages_wait_until_they_are_as_many_as_the_unconfirmed_ones() -> None:
    batcher: Batcher[Item] = Batcher()
    batcher.add(Item("a", 20))
    assert take(batcher, unconfirmed=1) == ["a"]
    batcher.add(Item("b", 20))
    assert take(batcher, unconfirmed=2) is None
    batcher.add(Item("c", 20))
    assert take(batcher, unconfirmed=2) == ["b", "c"]


def test_a_full_batch_does_not_wait() -> None:
    batcher: Batcher[Item] = Batcher(max_bytes=HEAD_SIZE + 40)
    for name in "abcde":
        batcher.add(Item(name, 20))
    assert take(batcher, unconfirmed=MANY) == ["a", "b"]
    assert take(batcher, unconfirmed=MANY) == ["c", "d"]
    assert take(batcher, unconfirmed=MANY) is None
    assert take(batcher) == ["e"]


def test_a_batch_is_full_by_count_too() -> None:
    batcher: Batcher[Item] = Batcher(max_messages=2)
    for name in "abc":
        batcher.add(Item(name, 20))
    assert take(batcher, unconfirmed=MANY) == ["a", "b"]
    assert take(batcher, unconfirmed=MANY) is None


def test_a_large_message_has_a_batch_to_itself() -> None:
    batcher: Batcher[Item] = Batcher(max_bytes=100)
    for name, size in (("a", 20), ("large", 1000), ("b", 20)):
        batcher.add(Item(name, size))
    assert [take(batcher) for _ in range(3)] == [["a"], ["large"], ["b"]]


def test_a_large_message_does_not_wait_for_others() -> None:
    batcher: Batcher[Item] = Batcher(max_bytes=100)
    for name, size in (("a", 20), ("large", 60), ("b", 20)):
        batcher.add(Item(name, size))
    assert take(batcher, unconfirmed=MANY) == ["a", "large"]
    assert take(batcher, unconfirmed=MANY) is None
    assert take(batcher) == ["b"]


def test_messages_that_expire_at_different_times_do_not_share_a_batch() -> None:
    batcher: Batcher[Item] = Batcher()
    for name, expires in (("a", 0), ("b", 5000), ("c", 5900), ("d", 4800), ("e", 9000), ("f", 0)):
        batcher.add(Item(name, 20, expires))
    groups: list[BatchGroup[Item]] = []
    while (group := batcher.take()) is not None:
        groups.append(group)
    assert [([i.content for i in g.items], g.expires_ms) for g in groups] == [
        (["a"], 0),
        (["b", "c"], 5000),
        (["d"], 4800),
        (["e"], 9000),
        (["f"], 0),
    ]


def test_a_message_can_be_withdrawn_until_it_is_taken() -> None:
    batcher: Batcher[Item] = Batcher(max_bytes=HEAD_SIZE + 40)
    items = [Item(name, 20) for name in "abcde"]
    for item in items:
        batcher.add(item)
    assert batcher.discard(items[0])
    assert batcher.discard(items[1])
    assert not batcher.discard(items[1])
    assert take(batcher, unconfirmed=MANY) == ["c", "d"]
    assert not batcher.discard(items[2])
    assert batcher.discard(items[4])
    assert take(batcher) is None
    assert (batcher.count, batcher.size) == (0, 0)
    batcher.add(Item("f", 20))
    assert take(batcher) == ["f"]


_MESSAGES = st.lists(
    st.tuples(
        st.integers(16, 120),
        st.sampled_from([0, 0, 0, 5000, 5500, 6500]),
        st.sampled_from(["", "", "drop", "take"]),
    )
)


@given(_MESSAGES, st.integers(20, 200), st.integers(1, 6))
def test_every_message_comes_out_once_in_order_within_the_limits(
    messages: list[tuple[int, int, str]], max_bytes: int, max_messages: int
) -> None:
    batcher: Batcher[Item] = Batcher(max_bytes, max_messages)
    groups: list[BatchGroup[Item]] = []
    kept = []
    for number, (size, expires, then) in enumerate(messages):
        item = Item(str(number), size, expires)
        batcher.add(item)
        kept.append(str(number))
        if then == "drop" and batcher.discard(item):
            kept.remove(str(number))
        elif then == "take" and (taken := batcher.take(number % 2 * MANY)) is not None:
            groups.append(taken)
    while (taken := batcher.take()) is not None:
        groups.append(taken)
    assert [item.content for group in groups for item in group.items] == kept
    assert (batcher.count, batcher.size) == (0, 0)
    for group in groups:
        assert group.size == HEAD_SIZE + sum(item.size for item in group.items)
        assert group.size <= max_bytes or len(group.items) == 1
        assert len(group.items) <= max_messages
        for item in group.items:
            assert bool(item.expires_ms) == bool(group.expires_ms)
            assert 0 <= item.expires_ms - group.expires_ms <= 1000


_WITH_HEADERS = st.builds(OutgoingMessage, st.binary(max_size=60), st.just({"a": "b"}))
_CHUNK = st.lists(st.one_of(st.binary(max_size=60), _WITH_HEADERS), min_size=1, max_size=60)


@given(st.lists(_CHUNK, min_size=1, max_size=4), st.integers(30, 300))
def test_many_messages_fill_their_batches_in_order(
    chunks: list[list[bytes | OutgoingMessage]], most: int
) -> None:
    splitter = BatchSplitter(most)
    found = [body for chunk in chunks for body in splitter.feed([*chunk])]
    found += splitter.rest()
    sent = [
        each if isinstance(each, OutgoingMessage) else OutgoingMessage(each)
        for chunk in chunks
        for each in chunk
    ]
    sizes = [encoded_size(message) for message in sent]
    for body in found:
        messages = decode(body.data)
        size = HEAD_SIZE + sum(sizes[: body.count])
        assert len(body.data) == size
        assert size <= most or body.count == 1
        # The next message did not fit, unless there is none.
        assert len(sizes) == body.count or size + sizes[body.count] > most
        assert [(each.payload, each.properties.headers) for each in messages] == [
            (each.payload, each.headers) for each in sent[: body.count]
        ]
        del sent[: body.count], sizes[: body.count]
    assert not sent
