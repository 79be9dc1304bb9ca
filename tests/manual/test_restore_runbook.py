"""The runbook "Restore a service's database" runs as written, on three services in a row."""

from __future__ import annotations

import re
import shlex
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest

from ciphermq import Message, Receipts, Service
from ciphermq.cli.main import run
from ciphermq.client.outbox.postgres import postgres_tables
from ciphermq.testing import TemporaryBroker
from support.sql.failover import Server
from support.sql.postgres import required_binaries
from support.user import runbooks
from support.user.pages import DOCS
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.extended]

PAGE = "runbooks/service-database"
NAMES = ("shop", "billing", "stock")


class Services:
    """`shop` sends to `billing`, whose handler sends to `stock`."""

    def __init__(self, broker: TemporaryBroker, folder: Path, server: Server | None) -> None:
        self._broker, self._folder, self._server = broker, folder, server
        self._running: dict[str, ExitStack] = {}
        self.where = {name: str(folder / f"{name}.db") for name in NAMES}
        self.where["postgres"] = server.url() if server else ""
        if server is not None:
            for name in NAMES:
                server.sql(f"CREATE DATABASE {name}")
                self.where[name] = server.url(name)
        self.rejected: set[str] = set()
        self.shop = self._service("shop")

    def _service(self, name: str) -> Service:
        receipts = Receipts(keep_payloads=True)
        identity = self._broker.identity(name)
        service = Service(name, database=self.where[name], identity=identity, receipts=receipts)

        @service.on_start
        def tables(db: Any) -> None:
            db.execute("CREATE TABLE IF NOT EXISTS effects (what text)")

        @service.handler(senders=list(NAMES))
        def record(what: str, db: Any, message: Message) -> None:
            if what in self.rejected:
                message.reject()
                return
            db.execute(f"INSERT INTO effects VALUES ('{what}')")
            if name == "billing":
                service.send(db, what, to="stock")

        return service

    def start(self, name: str) -> None:
        stack = self._running[name] = ExitStack()
        stack.enter_context(runbooks.running(self._service(name)))

    def stop(self, *names: str) -> None:
        for name in names or list(self._running):
            self._running.pop(name).close()

    def send(self, *orders: str, key: str | None = None) -> list[str]:
        with self.shop.transaction() as db:
            return [self.shop.send(db, order, to="billing", key=key) for order in orders]

    def done(self, sent: list[str]) -> None:
        until(lambda: {self.shop.state(each).status for each in sent} == {"done"})

    def effects(self, name: str, arrange: Callable[..., list[str]] = sorted) -> str:
        connect = sqlite3.connect if self._server is None else psycopg.connect
        with closing(connect(self.where[name])) as db:
            return "".join(arrange(row[0] for row in db.execute("SELECT what FROM effects")))

    def back_up(self, name: str) -> None:
        self.time = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
        if self._server is not None:
            dump = runbooks.commands(PAGE, without="The sender's database")[0]
            self.do(dump.replace("billing", name))
            return
        with closing(sqlite3.connect(self.where[name])) as db:
            db.execute("VACUUM INTO ?", [str(self._folder / f"{name}.dump")])

    def restore(self, name: str) -> None:
        """Run the page's commands, which must also remove a table that is newer than the dump."""
        connect = sqlite3.connect if self._server is None else psycopg.connect
        other = "The receiver's database" if name == "shop" else "The sender's database"
        for commands in (runbooks.commands(PAGE, without=other)[1:4], []):
            with closing(connect(self.where[name])) as db:
                db.execute("CREATE TABLE newer (what text)")
                db.commit()
            for command in commands:
                self.do(command)

    def do(self, command: str) -> None:
        command = re.sub(
            r"postgresql://db.example.org/(\w+)", lambda it: self.where[it[1]], command
        )
        match shlex.split(command.replace("TIME", self.time)):
            case ["ciphermq", *words]:
                assert run(words) == 0
            case ["pg_restore", *_, file, copy] if self._server is None:
                for suffix in ("-wal", "-shm", ".relay"):
                    Path(file + suffix).unlink(missing_ok=True)
                shutil.copy(self._folder / copy, file)
            case ["dropdb" | "createdb", *_] if self._server is None:
                pass
            case ["pg_dump" | "dropdb" | "createdb" | "pg_restore" as name, *words]:
                program = required_binaries() / name
                subprocess.run([program, *words], cwd=self._folder, check=True)
            case _:
                pytest.fail(command)


@pytest.fixture(params=["sqlite", "postgres"])
def services(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Services]:
    monkeypatch.setattr(postgres_tables, "OUTBOX_LEASE", 2.0)  # a backup has the relay's lease
    with ExitStack() as stack:
        server = stack.enter_context(Server()) if request.param == "postgres" else None
        broker = stack.enter_context(TemporaryBroker())
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        monkeypatch.setenv("CIPHERMQ_IDENTITY", str(broker.identity("admin")))
        made = Services(broker, tmp_path, server)
        stack.callback(made.stop)
        for name in reversed(NAMES):
            made.start(name)
        yield made


def test_the_runbook_recovers_after_both_databases_are_restored(
    services: Services, capsys: pytest.CaptureFixture[str]
) -> None:
    *_, resend, status = runbooks.commands(PAGE, without="The sender's database")
    sent = services.send("a")
    services.done(sent)
    services.back_up("billing")
    sent += services.send("b", "c")
    services.done(sent)
    until(lambda: services.effects("stock") == "abc")

    services.stop("billing")
    services.restore("billing")
    services.start("billing")
    assert services.effects("billing") == "a"
    services.do(resend)
    assert "3 messages" in capsys.readouterr().out
    until(lambda: services.do(status) or "billing" not in capsys.readouterr().out)
    assert services.effects("billing") == "abc"
    until(lambda: services.effects("stock") == "abbcc")  # as the page warns

    services.stop("shop")
    waiting = services.send("d")
    services.back_up("shop")
    services.start("shop")
    later = services.send("e")
    services.done(waiting + later)
    services.stop("shop")
    services.restore("shop")
    services.start("shop")
    services.done(waiting + services.send("f"))
    assert services.effects("billing") == "abcdef"
    assert services.shop.state(later[0]).status == "unknown"


def test_a_key_keeps_its_order(services: Services) -> None:
    steps = re.findall(r"\d\. Run `(.*?)`", (DOCS / f"{PAGE}.md").read_text())
    services.back_up("billing")
    services.done(sent := services.send(*"abc", key="k"))
    services.stop("billing")
    sent += services.send(*"de", key="k")
    until(lambda: services.shop.state(sent[3]).status == "sent")
    services.restore("billing")
    services.stop("shop")
    for command in steps:
        services.do(command)
    services.start("shop")
    services.start("billing")
    services.done(sent)
    assert services.effects("billing", arrange=list) == "abcde"


def test_a_message_that_was_redriven_after_the_backup_is_redriven_again(
    services: Services, capsys: pytest.CaptureFixture[str]
) -> None:
    *_, resend, status = runbooks.commands(PAGE, without="The sender's database")
    page = (DOCS / f"{PAGE}.md").read_text()
    listing, redrive = re.findall(r"`(ciphermq dead .*?)`", page)

    def put_back() -> str:
        def listed() -> list[str]:
            services.do(listing)
            said.append(capsys.readouterr().out)
            return re.findall(r"[0-9a-f]{8}-[0-9a-f-]{27}", said[-1])

        said: list[str] = []
        until(listed)
        services.do(redrive.replace("ID", listed()[0]))
        services.done(sent)
        return said[-1]

    services.rejected.add("a")
    sent = services.send("a")
    until(lambda: services.shop.state(sent[0]).status == "rejected")
    services.back_up("billing")
    services.rejected.clear()
    put_back()
    services.stop("billing")
    services.restore("billing")
    services.start("billing")
    services.do(resend)
    capsys.readouterr()
    until(lambda: services.do(status) or "billing" not in capsys.readouterr().out)
    assert services.effects("billing") == ""
    assert "rejected-before" in put_back()
    assert services.effects("billing") == "a"
