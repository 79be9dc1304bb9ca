"""A process notices that it was forked, whether or not a fork hook has run."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciphermq._common.process import threads
from ciphermq._common.process.process_mark import PerProcess, this_process
from ciphermq.client.sync.loop import running_loop
from ciphermq.errors import UsageError
from ciphermq.service.sqlite.writers import WriterQueue
from ciphermq.testing.ports import PortPool
from support.hookless_fork import each_fork, in_child


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_mark_is_inherited_in_every_descendant(fork):
    mark = this_process()

    def in_the_child():
        own = this_process()
        return mark.is_inherited(), own.is_inherited(), in_child(own.is_inherited, fork)

    assert in_child(in_the_child, fork) == (True, False, True)
    assert not mark.is_inherited()


@pytest.mark.extended
@pytest.mark.forks
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux wipes a page at a fork")
def test_a_child_with_its_parents_process_id_is_noticed(monkeypatch):
    """The first processes of two PID namespaces both have the id 1."""
    mark = this_process()
    monkeypatch.setattr(os, "getpid", lambda: mark.pid)
    assert in_child(mark.is_inherited)
    assert not mark.is_inherited()


@pytest.mark.extended
@pytest.mark.forks
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux wipes a page at a fork")
def test_a_child_with_its_parents_process_id_uses_neither_its_loop_nor_its_lock(monkeypatch):
    pid, loop, writers = os.getpid(), running_loop(), WriterQueue()
    monkeypatch.setattr(os, "getpid", lambda: pid)

    def in_the_child():
        with writers.first(), pytest.raises(UsageError, match=str(pid)):
            loop.check()

    try:
        with writers.first():
            in_child(in_the_child)
    finally:
        loop.stop()


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_the_threads_of_a_child_share_one_new_value(fork):
    value = PerProcess(object)
    parents = value.get()

    def in_the_child():
        with ThreadPoolExecutor(8) as pool:
            found = set(pool.map(lambda _: value.get(), range(64)))
        return len(found), parents in found, value.inherited() == [parents]

    assert in_child(in_the_child, fork) == (1, False, True)
    assert value.get() is parents


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_pool_whose_threads_were_idle_at_the_fork_works_in_the_child(fork):
    pool = threads.Threads(1, "test")
    assert pool.submit(os.getpid).result() == os.getpid()
    assert in_child(lambda: pool.submit(os.getpid).result() == os.getpid(), fork)
    pool.shutdown()


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_child_hands_out_other_ports_than_its_parent(fork):
    pool = PortPool()
    pool.take()
    assert in_child(pool.take, fork) != pool.take()
    pool.close()
