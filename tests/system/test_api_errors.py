"""Mistaken calls raise what the method's docstring lists under `Raises`, at a real broker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from ciphermq import errors, sync
from ciphermq.testing import TemporaryBroker
from docs.api_reference import Docstring

pytestmark = pytest.mark.extended

MIB = 1 << 20


def raises(
    expected: type[Exception], method: Callable[..., Any], *args: Any, **options: Any
) -> None:
    with pytest.raises(expected):
        method(*args, **options)
    listed = Docstring.parse(method.__doc__).items["Raises"]
    assert listed.keys() & {cls.__name__ for cls in expected.__mro__}, method.__qualname__


@pytest.fixture(scope="module")
def broker() -> Iterator[TemporaryBroker]:
    with TemporaryBroker() as running:
        running.identity("alice")
        yield running


@pytest.fixture(scope="module")
def bob(broker: TemporaryBroker) -> sync.Client:
    return broker.connect_sync("bob")


@pytest.fixture(scope="module")
def admin(broker: TemporaryBroker) -> sync.Client:
    return broker.connect_sync("admin")


def test_queue_and_exchange_calls_raise_their_documented_errors(
    admin: sync.Client, bob: sync.Client
) -> None:
    bob.declare_queue("jobs", max_messages=5)
    bob.declare_exchange("news")
    bob.bind("news", "jobs")
    bob.sender("bob", queue="jobs").send("one")
    raises(errors.PreconditionFailed, bob.declare_queue, "jobs", max_messages=6)
    raises(errors.BadRequest, bob.declare_queue, "other", colour="red")
    raises(errors.AccessRefused, bob.declare_queue, "alice")
    raises(errors.BadRequest, bob.update_queue, "jobs", max_tries=-1)
    raises(errors.AccessRefused, bob.update_queue, "alice", max_tries=2)
    raises(errors.NotFound, bob.queue_info, "alice")
    raises(errors.UsageError, bob.declare_exchange, "other", "headers")
    raises(errors.PreconditionFailed, bob.declare_exchange, "news", "topic")
    raises(errors.PreconditionFailed, bob.delete_queue, "jobs", if_empty=True)
    raises(errors.PreconditionFailed, bob.delete_exchange, "news", if_unused=True)
    raises(errors.AccessRefused, admin.delete_exchange, "")
    raises(errors.AccessRefused, admin.bind, "", "jobs")
    raises(errors.AccessRefused, admin.subscribe, "")
    raises(errors.AccessRefused, bob.bind, "news", "alice")
    raises(errors.NotFound, bob.unbind, "news", "jobs", "other")
    raises(errors.NotFound, bob.unsubscribe, "news")
    raises(errors.BadRequest, bob.unsubscribe, "")
    raises(errors.BadRequest, bob.peek, "jobs", 101)
    raises(errors.BadRequest, bob.redrive, "jobs")
    raises(errors.BadRequest, bob.rows, "colours")
    raises(errors.AccessRefused, bob.status)
    for name in ("delete_queue", "delete_exchange", "purge", "peek", "redrive", "fetch"):
        raises(errors.NotFound, getattr(admin, name), "missing")
        raises(errors.AccessRefused, getattr(bob, name), "missing")


def test_sending_raises_its_documented_errors(bob: sync.Client, tmp_path: Path) -> None:
    raises(errors.UsageError, bob.sender, [])
    raises(errors.UsageError, bob.sender, "alice", queue="jobs", exchange="news")
    raises(errors.UnknownReceiver, bob.sender("nobody").send, "one")
    raises(errors.UnknownReceiver, bob.key_record, "nobody")
    raises(errors.UnknownReceiver, bob.request, "nobody", "one")
    raises(errors.Unroutable, bob.sender("alice", queue="missing").send, "one")
    sender = bob.sender("alice")
    raises(errors.UsageError, sender.send, "one", delay=366 * 86_400)
    raises(errors.BatchTooLarge, sender.post, "one", headers={"long": "x" * MIB})
    raises(errors.BatchTooLarge, sender.send_many, [bytes(2 * MIB)])
    raises(errors.UsageError, sender.send_file, tmp_path / "missing")
    raises(errors.UsageError, sender.send_file, tmp_path)
    sender.close()
    raises(errors.UsageError, sender.send, "one")


def test_receiving_raises_its_documented_errors(bob: sync.Client) -> None:
    raises(errors.UsageError, bob.receiver, prefetch=0)
    raises(errors.UsageError, bob.receiver, senders=[])
    with bob.receiver("alice") as receiver:
        raises(errors.AccessRefused, receiver.next)
        raises(errors.UsageError, receiver.run, print, concurrency=0)
    raises(errors.UsageError, receiver.next_batch)
    bob.sender("bob").send("one")
    (message,) = bob.fetch()
    raises(errors.UsageError, message.reply, "no request")
    raises(errors.UsageError, message.nack, 86_401)
    raises(errors.UsageError, message.release, -1)
    message.ack()


def test_groups_raise_their_documented_errors(bob: sync.Client) -> None:
    groups = bob.groups
    raises(errors.UsageError, groups.show, "no-slash")
    raises(errors.UnknownReceiver, groups.show, "bob/missing")
    raises(errors.UsageError, groups.create, "alice/team")
    raises(errors.UsageError, groups.create, "bob/team", days=366)
    raises(errors.UnknownReceiver, groups.create, "bob/team", ["nobody"])
    raises(errors.UnknownReceiver, groups.add, "bob/missing", "alice")
    raises(errors.UnknownReceiver, groups.renew, "bob/missing")
    assert groups.create("bob/team").clients == ("bob",)
    raises(errors.UsageError, groups.create, "bob/team")
    raises(errors.UsageError, groups.remove, "bob/team", "bob")


def test_inbox_and_outbox_raise_their_documented_errors(bob: sync.Client, tmp_path: Path) -> None:
    raises(errors.UsageError, ciphermq.Inbox, tmp_path / "inbox", remember=60)
    raises(errors.InboxError, ciphermq.Inbox, tmp_path)
    raises(errors.StoreError, ciphermq.Outbox, tmp_path, plaintext=True)
    with ciphermq.Outbox(tmp_path / "outbox", plaintext=True) as outbox:
        raises(errors.BatchTooLarge, outbox.add, bytes(MIB), to="alice")
        outbox.add("one", to="nobody")
        raises(errors.UnknownReceiver, bob.drain, outbox)
        with bob.relay(outbox):
            raises(errors.StoreError, bob.drain, outbox)


@pytest.mark.needs("tables")
def test_tables_raise_their_documented_errors(tmp_path: Path) -> None:
    from ciphermq import tables

    path, sizes = tmp_path / "table", {"slots": 4096, "key_size": 2, "value_size": 1}
    raises(ValueError, tables.create_table, path, "linear", **sizes)
    raises(FileNotFoundError, tables.read_table, path)
    with tables.create_table(path, "cuckoo", **sizes) as table:
        raises(errors.TableInUse, tables.open_table, path)
        raises(errors.UsageError, table.get, b"long")
        raises(errors.UsageError, table.put, b"ab", b"long")
        raises(errors.UsageError, table.checkpoint, bytes(MIB))
        table.put_many([(number.to_bytes(2), b"v") for number in range(1000)])
        raises(errors.TableFull, table.grow, 64)
        assert len(table) == 1000
    raises(errors.TableRefused, tables.open_table, path)
