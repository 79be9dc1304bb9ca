"""PostgreSQL's bad days: a crash, a restore, and a primary that hands over to a real standby.

All methods block until what they do has taken effect. Linux ends a server with the thread that has
started it, so call those that start one in the test's own thread, or in one that lasts as long.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import psycopg

from ciphermq.testing.processes import descendants
from support.sql.postgres import PASSWORD, USER, Postgres, required_binaries
from support.waiting import TIMEOUT, until

_WAL_WRITERS: Final = {
    "walwriter": {"WalWriterMain"},
    "background writer": {"BgWriterMain", "BgWriterHibernate", "BgwriterMain", "BgwriterHibernate"},
}
"""The processes that flush WAL unasked, and the wait events in which they hold no lock."""


class Server(Postgres):
    """A private server, which runs until its block ends."""

    def __init__(self) -> None:
        self._stopped_writers: list[int] = []
        super().__init__(required_binaries())

    def __exit__(self, *_: object) -> None:
        self.crash()
        super().__exit__()

    def url(self, database: str = "postgres") -> str:
        """The address of a database on this server alone."""
        return _url(database, self.port)

    def sql(self, statement: str, database: str = "postgres") -> list[tuple[Any, ...]]:
        """Run a statement, and return its rows. Its commit doesn't wait for a standby."""
        options = "-c synchronous_commit=local -c default_transaction_read_only=off"
        with psycopg.connect(self.url(database), autocommit=True, options=options) as connection:
            cursor = connection.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []

    def set(self, **settings: str) -> None:
        """Change settings of the running server, which also last through a restart."""
        for name, value in settings.items():
            quoted = value.replace("'", "''")
            self.sql(f"ALTER SYSTEM SET {name} = '{quoted}'")
        loaded = self.sql("SELECT pg_conf_load_time()")
        self.sql("SELECT pg_reload_conf()")
        until(lambda: self.sql("SELECT pg_conf_load_time()") != loaded, "the new settings")

    # --- crashes --------------------------------------------------------------------------------

    def stop_flushing(self) -> None:
        """From now on, WAL leaves memory only if a transaction asks for that.

        `crash` then loses exactly the commits with ``synchronous_commit = off`` that no later
        durable commit has flushed. A standby doesn't get those either.
        """
        self.sql("CHECKPOINT")
        for kind, idle in _WAL_WRITERS.items():
            query = f"SELECT pid, wait_event FROM pg_stat_activity WHERE backend_type = '{kind}'"

            def stops_while_idle(query: str = query, idle: set[str] = idle) -> bool:
                ((pid, _),) = self.sql(query)
                os.kill(pid, signal.SIGSTOP)
                until(lambda: _state(pid) == "T", "the process to stop")
                if self.sql(query)[0][1] in idle:
                    self._stopped_writers.append(pid)
                    return True
                os.kill(pid, signal.SIGCONT)
                return False

            until(stops_while_idle, f"an idle {kind}")

    def crash(self) -> None:
        """Kill all its processes at once, which loses the WAL in memory. `start` recovers."""
        if self._process is None or self._process.poll() is not None:
            return
        # A stopped postmaster forks no child that the list would miss, and reaps none.
        self._process.send_signal(signal.SIGSTOP)
        children = descendants(self._process.pid)
        # A backend that outlived the others could still commit, so all stop before any ends.
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in children:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        self._stopped_writers.clear()
        self.kill()
        until(lambda: all(_state(pid) in "ZX" for pid in children), "the server's end")

    def shut_down(self) -> None:
        """Shut down in order. A connected standby gets all WAL first."""
        while self._stopped_writers:
            os.kill(self._stopped_writers.pop(), signal.SIGCONT)
        process, self._process = self._process, None
        assert process is not None
        process.send_signal(signal.SIGINT)
        process.wait(TIMEOUT)

    # --- backups --------------------------------------------------------------------------------

    def dump(self, database: str = "postgres") -> Path:
        """Back one database up with ``pg_dump``."""
        backup = self._new_folder() / "dump"
        self._run("pg_dump", "--format=custom", f"--file={backup}", self.url(database))
        return backup

    def restore_dump(self, backup: Path, database: str = "postgres") -> None:
        """Replace a database's tables with those of `dump`. Its connections stay open."""
        words = ["--clean", "--if-exists", "--single-transaction", str(backup)]
        self._run("pg_restore", f"--dbname={self.url(database)}", *words)

    def base_backup(self) -> Path:
        """Back the whole server up with ``pg_basebackup``."""
        backup = self._new_folder() / "data"
        words = [f"--pgdata={backup}", f"--dbname={self.url()}", "--checkpoint=fast", "--no-sync"]
        self._run("pg_basebackup", *words)
        return backup

    def restore_base_backup(self, backup: Path, *, following: Server | None = None) -> None:
        """Crash, and start from any server's `base_backup`; with `following`, as its standby."""
        self.crash()
        shutil.rmtree(self.data)
        subprocess.run(["cp", "--archive", backup, self.data], check=True)
        self.configure(port=str(self.port), unix_socket_directories=str(self.directory))
        self.write(self.data / "postgresql.auto.conf", "")
        if following:
            self.configure(primary_conninfo=following.url())
            self.write(self.data / "standby.signal", "")
        self.start()

    def _new_folder(self) -> Path:
        self._chown(folder := Path(tempfile.mkdtemp(prefix="backup-", dir=self.directory)))
        return folder

    def _run(self, program: str, *words: str) -> None:
        command = self._command(program, *words)
        done = subprocess.run(command, check=False, timeout=TIMEOUT, **self._options())
        assert not done.returncode, done.stdout.decode()


class Pair:
    """A primary and a hot standby that streams from it. A promotion swaps the two attributes."""

    def __init__(self, primary: Server, standby: Server, *, synchronous: bool) -> None:
        """`primary` runs already. The data of `standby` is replaced."""
        self.primary, self.standby = primary, standby
        self._ports = (primary.port, standby.port)
        self._synchronous = synchronous
        self.rebuild_standby()

    def url(self, database: str = "postgres") -> str:
        """An address that names both servers, the first primary first."""
        return _url(database, *self._ports)

    def sql(self, statement: str, database: str = "postgres") -> list[tuple[Any, ...]]:
        """`Server.sql` on the present primary."""
        return self.primary.sql(statement, database)

    def waiting_commits(self) -> list[int]:
        """The pids of the backends whose commits wait for the standby.

        ``pg_cancel_backend`` makes such a commit visible, although the standby doesn't have it.
        """
        waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        return [pid for (pid,) in self.sql(waiting)]

    def catch_up(self) -> None:
        """Wait until the standby has replayed all that the primary has flushed."""
        ((position,),) = self.sql("SELECT pg_current_wal_flush_lsn()::text")
        replayed = f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{position}'"
        until(lambda: self.standby.sql(replayed), "the standby to catch up")

    def cut_off(self) -> None:
        """Let the standby catch up, and end its stream. If it is synchronous, commits now wait."""
        self.catch_up()
        self.standby.set(primary_conninfo="")
        until(lambda: not self.sql("SELECT 1 FROM pg_stat_replication"), "the stream's end")

    def reconnect(self) -> None:
        """Undo `cut_off`."""
        self.standby.set(primary_conninfo=self.primary.url())
        self._wait_for_stream()

    def fail_over(self) -> None:
        """Crash the primary, and promote the standby."""
        self.primary.crash()
        self.promote()

    def switch_over(self, *, keep_connections: bool = False) -> None:
        """Promote the standby as planned.

        The old primary shuts down, so no commit is lost. With `keep_connections` it becomes
        read-only instead, once the open transactions are over.
        """
        if keep_connections:
            self.primary.set(default_transaction_read_only="on")
            begun = "SELECT virtualxid FROM pg_locks WHERE locktype = 'virtualxid'"
            older = set(self.sql(begun))
            until(lambda: older.isdisjoint(self.sql(begun)), "the end of the open transactions")
            self.catch_up()
        else:
            self.primary.shut_down()
        self.promote()

    def promote(self) -> None:
        """Promote the standby, and leave the old primary as it is: running, frozen or down.

        The new primary's commits wait for no standby until `rebuild_standby`.
        """
        assert self.standby.sql(f"SELECT pg_promote(true, {TIMEOUT:.0f})") == [(True,)]
        self.primary, self.standby = self.standby, self.primary

    def rebuild_standby(self) -> None:
        """Make the other server a standby, from a new base backup of the primary."""
        backup = self.primary.base_backup()
        self.standby.restore_base_backup(backup, following=self.primary)
        shutil.rmtree(backup.parent)
        self.primary.set(synchronous_standby_names="*" if self._synchronous else "")
        self._wait_for_stream()

    def _wait_for_stream(self) -> None:
        streaming = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'"
        wanted = [("sync" if self._synchronous else "async",)]
        until(lambda: self.sql(streaming) == wanted, "the standby's stream")


@contextlib.contextmanager
def replicated(*, synchronous: bool, new_server: Callable[[], Server] = Server) -> Iterator[Pair]:
    """Run a primary and its standby."""
    with contextlib.ExitStack() as stack:
        primary = new_server()
        primary.configure(wal_keep_size="256MB", wal_retrieve_retry_interval="100ms")
        stack.enter_context(primary)
        standby = stack.push(new_server())
        yield Pair(primary, standby, synchronous=synchronous)


def _url(database: str, *ports: int) -> str:
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://{USER}:{quote(PASSWORD, safe='')}@{hosts}/{database}"


def _state(pid: int) -> str:
    """The letter of a process's state; X if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return "X"
