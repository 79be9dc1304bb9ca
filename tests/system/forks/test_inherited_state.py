"""Two children of one parent repeat no key, nonce, counter or id, even if no fork hook runs.

Sealed AMQP, precomputed encapsulations and ZeroMQ are tested beside their code.
"""

from __future__ import annotations

import os
import random
import secrets
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import ciphermq
from ciphermq._common import chance
from ciphermq.client import replies
from ciphermq.crypto.keystore import keys
from ciphermq.protocol import ids
from ciphermq.protocol.numbering import new_stream
from ciphermq.protocol.suites import Suite
from ciphermq.testing import TemporaryBroker
from support.hookless_fork import fork_like_a_snapshot, in_child

pytestmark = pytest.mark.extended

TESTS = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def broker():
    with TemporaryBroker() as broker:
        broker.identity("bob")
        yield broker


def in_parent_and_two_children(function):
    return [function(), in_child(function), in_child(function), function()]


@pytest.mark.forks
@pytest.mark.parametrize(
    "draw",
    [
        pytest.param(lambda: secrets.token_bytes(32), id="session-key"),
        pytest.param(lambda: ids.new_batch_id(1), id="batch-id"),
        pytest.param(lambda: ids.new_keyed_id(1), id="keyed-id"),
        pytest.param(lambda: new_stream(1), id="stream"),
        pytest.param(lambda: chance.ids.randbytes(16), id="lease-or-claim"),
        pytest.param(lambda: keys.generate(Suite.MLKEM768_X25519), id="openssl"),
    ],
)
def test_random_values_differ(draw):
    assert len(set(in_parent_and_two_children(draw))) == 4


@pytest.mark.forks
def test_a_generator_with_a_state_would_repeat_its_values():
    """This control shows that the test above can fail."""
    assert in_child(random.random) == in_child(random.random)


@pytest.mark.forks
def test_signatures_of_one_text_have_different_nonces(broker):
    signer = ciphermq.Identity.load(broker.identity("alice")).signer
    assert len(set(in_parent_and_two_children(lambda: signer.sign(b"text")))) == 4


@pytest.mark.forks
def test_rows_under_an_inherited_key_have_different_nonces(broker, tmp_path):
    """A process may keep an Outbox's data key after a fork, because each nonce is random."""
    path = tmp_path / "shop.db"
    service = ciphermq.Service("alice", database=path, identity=broker.identity("alice"))

    def send():
        with service.transaction() as db:
            return service.send(db, "text", to="bob")

    assert len(set(in_parent_and_two_children(send))) == 4
    with closing(sqlite3.connect(path)) as db:
        rows = db.execute("SELECT data_key, substr(body, 1, 12) FROM ciphermq_outbox_waiting")
        data_keys, nonces = zip(*rows, strict=True)
    assert (len(set(data_keys)), len(set(nonces))) == (1, 4)


INHERITED_CLIENT = """
import asyncio
import contextlib
import os
import ciphermq
from support.hookless_fork import {fork} as fork, in_child

loop = asyncio.new_event_loop()
parent = os.getpid()
results = []

async def connect():
    client = await ciphermq.connect(identity="alice")
    return client, client.sender("bob")

async def send():
    await sender.send("text")
    tls = client._context.connection.current.transport._tls
    local_port = tls._transport.get_extra_info("sockname")[1]
    return local_port, sender.route.stream.stream, await reply_queue()

async def reply_queue():
    if os.getpid() != parent or results:  # the parent makes no request before it forks
        with contextlib.suppress(ciphermq.errors.WaitTimeout):
            await client.request("bob", "text", timeout=0.1)
    return client.requests.queue

client, sender = loop.run_until_complete(connect())
results.append(loop.run_until_complete(send()))
results += [in_child(lambda: loop.run_until_complete(send()), fork) for _ in range(2)]
results.append(loop.run_until_complete(send()))
print(*(len(set(column)) for column in zip(*results)), client.connections)
loop.run_until_complete(client.close())
"""


@pytest.mark.long
@pytest.mark.parametrize("fork", ["fork_with_hooks", "fork_without_hooks"])
def test_children_that_go_on_with_their_parents_client_have_their_own_tls_and_numbers(broker, fork):
    ended = subprocess.run(
        [sys.executable, "-c", INHERITED_CLIENT.format(fork=fork)],
        env=os.environ | broker.environment("alice") | {"PYTHONPATH": str(TESTS)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    # The three processes have their own connections, streams and reply queues, and there was no
    # reply queue before the forks. The parent has never reconnected.
    assert ended.stdout == "3 3 4 1\n", ended.stderr


@pytest.mark.forks
def test_the_copies_of_a_snapshot_give_their_requests_different_numbers():
    queue = ids.reply_queue("alice", "0" * 24)

    def numbers():
        return [replies._new_number(queue, transient=bool(each % 2)) for each in range(100)]

    drawn = numbers() + in_child(numbers, fork_like_a_snapshot)
    drawn += in_child(numbers, fork_like_a_snapshot)
    assert len(set(drawn)) == 300
    # A responder refuses a number of another form, and takes a leading 0 for a transient request.
    forms = [replies._NUMBER.fullmatch(each)[2].startswith("0") for each in drawn]
    assert forms == [False, True] * 150
