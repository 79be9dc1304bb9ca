"""The nonces and ids of sealed AMQP messages differ across snapshots, threads and a key's end."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciphermq.amqp import format as amqp_format
from support.hookless_fork import fork_like_a_snapshot, in_child
from support.released import environment
from support.waiting import TIMEOUT

ROUTE = amqp_format.route(b"", b"orders")


def nonce_of(body):
    return body[len(amqp_format.head_of(body)) :][:12]


def counter_of(body):
    return int.from_bytes(nonce_of(body)[9:], "big")


@pytest.mark.extended
@pytest.mark.forks
def test_the_copies_of_a_snapshot_share_a_key_but_no_nonce_or_id(company):
    key = company.sealer().renew()

    def seal_at_one_moment():
        return [key.seal(key.created_ms, ROUTE, b"\0\0", b"order") for _ in range(200)]

    copies = [in_child(seal_at_one_moment, fork_like_a_snapshot) for _ in range(2)]
    bodies = [*copies[0], *copies[1], *seal_at_one_moment()]
    assert {amqp_format.head_of(body) for body in bodies} == {key.head}
    assert len({nonce_of(body) for body in bodies}) == 600
    opener = company.opener()
    assert len({opener.open(body, routing_key="orders").id for body in bodies}) == 600


def test_threads_that_reach_a_keys_limit_together_repeat_no_counter(company):
    sealer = company.sealer()
    key = sealer.renew()
    key._next = amqp_format.AMQP_KEY_MESSAGES - 1

    def seal_with_the_fetched_key(_):
        return sealer.seal_encoded(key, ROUTE, b"\0\0", b"order")

    with ThreadPoolExecutor(8) as threads:
        bodies = list(threads.map(seal_with_the_fetched_key, range(1000)))
    first = amqp_format.AMQP_KEY_MESSAGES - 1
    assert sorted(map(counter_of, bodies)) == list(range(first, first + 1000))
    assert amqp_format.head_of(sealer.seal(b"order").body) != key.head


def test_a_key_that_is_kept_past_its_last_count_neither_wraps_nor_raises(company):
    key = company.sealer().renew()
    key._next = 2**24 - 2
    bodies = [key.seal(key.created_ms, ROUTE, b"\0\0", b"order") for _ in range(4)]
    assert [counter_of(body) for body in bodies] == [2**24 - 2] + [2**24 - 1] * 3
    assert len({nonce_of(body) for body in bodies}) == 4


OPEN_LINES = """
import sys
from ciphermq.amqp import AmqpOpener

opener = AmqpOpener(sys.argv[1], rules="orders", senders="shop", keys=sys.argv[2], required=True)
for line in sys.stdin:
    print(opener.open(bytes.fromhex(line)).id)
"""


@pytest.mark.extended
def test_a_receiver_of_the_previous_release_opens_the_messages_and_reports_the_same_ids(
    company, previous_release
):
    sealer = company.sealer()
    bodies = [sealer.seal(b"order").body for _ in range(3)]
    receiver = company.deployment.identity("billing")
    ended = subprocess.run(
        [sys.executable, "-c", OPEN_LINES, receiver, company.keys],
        input="\n".join(body.hex() for body in bodies),
        env=environment(previous_release),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert ended.stdout.split() == [company.opener().open(body).id for body in bodies], ended.stderr
