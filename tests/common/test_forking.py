"""A forked child keeps none of its parent's locks and ports, except the lock of a table."""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack

import pytest

from ciphermq._common import disk
from ciphermq.audit.files import TrailFiles
from ciphermq.errors import TableInUse
from ciphermq.testing.processes import free_port
from ciphermq.transport import sockets
from support.forked_child import idle_child
from support.hookless_fork import each_fork


@pytest.mark.extended
@pytest.mark.forks
@pytest.mark.needs("tables")
@pytest.mark.parametrize("is_new", [True, False])
def test_a_daemon_stays_the_only_writer_of_a_table_that_was_opened_before_its_fork(
    tmp_path, is_new
):
    from ciphermq.tables import LAYOUTS, create_table, open_table, read_table

    path = tmp_path / "table"
    table = create_table(path, next(iter(LAYOUTS)), slots=64, key_size=8, value_size=8)
    table.checkpoint(b"note")
    if not is_new:
        table.close()
        table, _ = open_table(path)
    with idle_child(), read_table(path) as reader:
        table.close()
        assert reader.has_writer
        with pytest.raises(TableInUse):
            open_table(path)
    open_table(path)[0].close()


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_child_keeps_no_lock_on_an_identity(tmp_path, fork):
    """A client's threads lock its identity's files in the background, so a fork can come then."""
    with ExitStack() as stack:
        with disk.locked(tmp_path / "lock"):
            stack.enter_context(idle_child(fork))
        os.close(disk.claim(tmp_path / "lock"))


@pytest.mark.extended
@pytest.mark.forks
@each_fork
def test_a_child_keeps_no_lock_on_an_audit_trail(tmp_path, fork):
    with ExitStack() as stack:
        with TrailFiles(tmp_path, most_bytes=2**30, keep_days=1)._locked():
            stack.enter_context(idle_child(fork))
        descriptor = os.open(tmp_path, os.O_RDONLY)
        stack.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.extended
@pytest.mark.forks
def test_a_child_keeps_no_port_of_a_broker_in_its_parents_process():
    where = "127.0.0.1", free_port()
    with sockets.listen(where) as listener, idle_child():
        listener.close()
        with sockets.listen(where) as successor:
            assert successor.getsockname() == where
