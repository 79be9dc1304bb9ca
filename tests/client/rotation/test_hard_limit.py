"""A process that only adds to an Outbox deletes its keys at the hard limit, and never earlier.

The schedule is the default: a key for 7 days, deleted at 90 at the latest. Days count from noon of
a period's first day. `web` is a copy of Bob's identity that no client uses, unless a test says so.
"""

from __future__ import annotations

import errno
import logging
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from ciphermq import Identity, Outbox, Service, connect
from ciphermq._common import disk
from ciphermq._common.clock import now_ms
from ciphermq.client.rotation import hard_limit
from ciphermq.client.rotation.hard_limit import HardLimit
from ciphermq.client.rotation.retention import KeyRetention
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.seeds import KeySeed
from ciphermq.errors import ClockWrong
from ciphermq.identity import files, outbox_holds
from ciphermq.identity.seed_file import first_day, read_seeds
from support.machine.listings import failing_listing
from support.machine.passing_days import HOUR, Calendar, calendar
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import SECRET, received
from support.security.scheduled import schedule, stolen_keys
from support.sql.outboxes import MakeOutbox, make_outbox

pytestmark = pytest.mark.extended

__all__ = ["calendar", "make_outbox"]

Logs = pytest.LogCaptureFixture


class WebServer:
    """A copy of Bob's identity, made before any client has run with the schedule."""

    def __init__(self, deployment: Deployment, calendar: Calendar, directory: Path) -> None:
        self.deployment, self.calendar, self.directory = deployment, calendar, directory
        self.first_key = Identity.load(schedule(deployment.identity("bob"))).current_key.key_id
        self.path = shutil.copytree(deployment.identity("bob"), directory / "web" / "bob")
        self.sealing = self.path / files.SEALING

    def go_to(self, day: float, *, new_crl: bool = True) -> None:
        self.calendar.go_to(day)
        if new_crl:
            self.install_crl()

    def install_crl(self) -> None:
        crl = self.deployment.authority.issue_crl(now_ms=now_ms())
        Identity.load(self.path).install_crl(crl.der)

    def send(self) -> None:
        """Send in a new process's way, to an Outbox whose earlier rows a relay has finished."""
        database = self.directory / "shop.db"
        for file in self.directory.glob("shop.db*"):
            file.unlink()
        with Outbox(database, identity=self.path) as outbox:
            assert outbox.add("order", to="alice")

    def thief_has_first_key(self) -> bool:
        """Return whether the files give the key of day 0, by their seeds or by a key file."""
        keys = stolen_keys(self.path, self.calendar.first_day)
        for file in self.sealing.glob("*.key"):
            seed = KeySeed.of_key(FileOpener.load(file))
            keys.append(seed.advanced_to(self.calendar.first_day).opener())
        return self.first_key in {key.key_id for key in keys}


@pytest.fixture
def web(deployment: Deployment, calendar: Calendar, tmp_path: Path) -> WebServer:
    return WebServer(deployment, calendar, tmp_path)


@pytest.fixture
def confirmed_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as if the CA had just signed a CRL. TLS keeps the real time, and would refuse one."""
    monkeypatch.setattr(WebServer, "install_crl", lambda _: None)
    monkeypatch.setattr(hard_limit, "_signed_ms", lambda _: now_ms())


def warnings(caplog: Logs) -> list[str]:
    found = (each for each in caplog.records if each.levelno >= logging.WARNING)
    return [each.getMessage() for each in found if "sealing keys" in each.getMessage()]


@pytest.mark.parametrize("has_signed", [False, True], ids=["unused copy", "a worker's copy"])
def test_a_key_stays_until_the_hard_limit_and_no_longer(
    web: WebServer, has_signed: bool, caplog: Logs
) -> None:
    if has_signed:
        Identity.load(web.path).key_record(now_ms())
    for day in (1, 31, 89):
        web.go_to(day)
        web.send()
        assert web.thief_has_first_key(), day
    web.go_to(90)
    web.send()
    assert not web.thief_has_first_key()
    assert first_day(web.sealing) == web.calendar.first_day + 1
    assert read_seeds(web.sealing, None).checked_ms == 0
    assert Identity.load(web.path).keys.lost() == []
    assert warnings(caplog) == []


def test_a_running_process_deletes_without_slowing_its_usual_send(
    web: WebServer, make_outbox: MakeOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks, enforce = [], HardLimit.enforce
    monkeypatch.setattr(HardLimit, "enforce", lambda *args: checks.append(enforce(*args)))
    stored = make_outbox(Identity.load(web.path))
    for day in (0, 89, 90):
        assert web.thief_has_first_key()
        stored.sql("DELETE FROM @waiting")
        web.go_to(day)
        for _ in range(5):
            stored.add(b"order", to="alice")
    assert not web.thief_has_first_key()
    assert len(checks) < 15 / 2


def test_a_service_with_a_read_only_identity_deletes_in_its_state_directory(
    web: WebServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    web.go_to(90)
    mount, state = tmp_path / "mount", tmp_path / "state"
    command = [sys.executable, "-m", "ciphermq", "identity", "mount", web.path, mount]
    subprocess.run([*command, "--state", state], check=True, capture_output=True)
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(state))
    (sealing,) = state.rglob(files.SEALING)
    service = Service("bob", database=tmp_path / "shop.db", identity=mount)
    with service.transaction() as db:
        service.send(db, "order", to="bob")
    assert first_day(sealing) == web.calendar.first_day + 1
    assert not list(sealing.glob("*.key"))


@pytest.mark.parametrize(
    ("clock_error", "ca_error"), [(200, 0), (-20, 0), (0, 200)], ids=["ahead", "behind", "CA ahead"]
)
def test_one_wrong_clock_deletes_nothing(
    web: WebServer, clock_error: int, ca_error: int, caplog: Logs
) -> None:
    web.go_to(89)
    web.calendar.set_clocks(clients=ca_error)
    web.install_crl()
    web.calendar.set_clocks(clients=clock_error)
    with suppress(ClockWrong):  # no process signs while its CRL is dated in the future
        web.send()
    web.calendar.set_clocks()
    assert web.thief_has_first_key()
    assert len(warnings(caplog)) == (clock_error > 0)


def test_keys_stay_with_a_daily_warning_until_the_ca_confirms_the_date(
    web: WebServer, caplog: Logs
) -> None:
    for day in (89, 90, 90 + HOUR, 91):
        web.go_to(day, new_crl=False)
        web.send()
    assert web.thief_has_first_key()
    assert ["CRL" in each for each in warnings(caplog)] == [True, True]
    web.install_crl()
    web.send()
    assert not web.thief_has_first_key()


@pytest.mark.parametrize("hold", ["all keys", "the first key", "unreadable"])
def test_another_outbox_holds_its_keys_beyond_the_limit(
    web: WebServer, hold: str, caplog: Logs
) -> None:
    keys = Identity.load(web.path).keys
    outbox_holds.write_hold(keys, "other.db", web.calendar.first_day * (hold == "the first key"))
    file = outbox_holds.hold_file(keys, "other.db")
    if hold == "unreadable":
        file.write_text("{")
    web.go_to(200)
    web.send()
    assert web.thief_has_first_key()
    assert [str(file) in each for each in warnings(caplog)] == [True]
    file.unlink()
    web.send()
    assert not web.thief_has_first_key()


@pytest.mark.parametrize("number", [errno.EACCES, errno.EMFILE])
def test_no_key_is_deleted_while_the_outboxes_holds_cannot_be_listed(
    web: WebServer, number: int
) -> None:
    outbox_holds.write_hold(Identity.load(web.path).keys, "other.db", 0)
    web.go_to(200)
    with failing_listing(outbox_holds.OUTBOXES, number):
        web.send()
    assert web.thief_has_first_key()


def test_no_key_is_deleted_while_an_outboxs_hold_cannot_be_written(
    web: WebServer, caplog: Logs
) -> None:
    """Another machine has added the waiting row, so only the database knows which key it needs."""
    waiting = web.directory / "waiting.db"
    with Outbox(waiting, identity=web.deployment.identity("bob")) as outbox:
        outbox.add("old", to="alice")
    web.go_to(120)
    (obstacle := web.path / outbox_holds.OUTBOXES).touch()
    with Outbox(waiting, identity=web.path) as outbox:
        outbox.add("new", to="alice")
    assert web.thief_has_first_key()
    assert ["can't be written" in each for each in warnings(caplog)] == [True]

    obstacle.unlink()
    web.send()  # another Outbox of the same process, which needs no old key
    assert web.thief_has_first_key()

    for file in web.directory.glob("waiting.db*"):
        file.unlink()
    with Outbox(waiting, identity=web.path) as outbox:
        outbox.add("new", to="alice")
    assert not web.thief_has_first_key()


@pytest.mark.usefixtures("confirmed_clock")
async def test_a_row_that_still_waits_keeps_its_key_and_is_sent(
    web: WebServer, broker: Broker, make_outbox: MakeOutbox
) -> None:
    """No hold names this Outbox yet, as when another machine has added the row."""
    make_outbox(web.deployment.load("bob")).add(b"old", to="alice")
    web.go_to(120)
    stored = make_outbox(Identity.load(web.path))
    stored.add(b"new", to="alice")
    async with (
        connect(broker.url, identity=web.deployment.identity("alice")) as alice,
        connect(broker.url, identity=web.path) as relay,
    ):
        await alice.register_key()
        await relay.drain(stored.outbox)
    assert stored.codes() == []
    assert broker.queue("alice")[0] == 2


@pytest.mark.usefixtures("confirmed_clock")
async def test_a_worker_in_the_same_directory_keeps_its_own_earlier_limit(web: WebServer) -> None:
    await web.calendar.visit([web.path])
    for day in (31, 31 + HOUR):
        web.go_to(day)
        checked_ms = read_seeds(web.sealing, None).checked_ms
        web.send()
        assert read_seeds(web.sealing, None).checked_ms == checked_ms
        assert web.thief_has_first_key()
        await web.calendar.visit([web.path])
    assert not web.thief_has_first_key()


@pytest.mark.parametrize("has_checked", [True, False], ids=["after its check", "before its check"])
@pytest.mark.usefixtures("confirmed_clock")
async def test_a_worker_keeps_its_hour_after_a_downtime(
    web: WebServer, broker: Broker, has_checked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await web.calendar.visit([web.path])
    async with connect(broker.url, identity=web.deployment.identity("alice")) as alice:
        await alice.sender("bob").send(SECRET)
    web.go_to(100)
    if has_checked:
        await web.calendar.visit([web.path])
        web.send()
    else:

        async def not_yet(_: KeyRetention) -> None: ...

        monkeypatch.setattr(KeyRetention, "check", not_yet)
    async with connect(broker.url, identity=web.path) as bob:
        web.send()
        assert await received(broker, bob) == [("alice", SECRET)]


def test_a_limit_that_was_raised_counts_without_a_restart(web: WebServer) -> None:
    identity = Identity.load(web.path)
    schedule(web.path, max_retention_days=200)
    web.go_to(120)
    with Outbox(web.directory / "shop.db", identity=identity) as outbox:
        outbox.add("order", to="alice")
    assert web.thief_has_first_key()


@pytest.mark.usefixtures("confirmed_clock")
async def test_a_key_file_that_senders_may_still_use_stays_with_a_warning(
    deployment: Deployment, calendar: Calendar, tmp_path: Path, caplog: Logs
) -> None:
    """The broker gives out a record from before the schedule until a client replaces it."""
    await calendar.visit([deployment.identity("bob")])
    web = WebServer(deployment, calendar, tmp_path)
    web.go_to(120)
    web.send()
    assert len(list(web.sealing.glob("*.key"))) == 1
    assert caplog.text.count("keys renew") == 1
    await calendar.visit([web.path])
    web.go_to(211)
    web.send()
    assert not web.thief_has_first_key()


@pytest.mark.parametrize(
    ("failure", "failing_write"),
    [*((errno.ENOSPC, each) for each in range(4)), (errno.EROFS, 0), (None, 0)],
)
def test_a_failed_deletion_fails_no_send_and_is_finished_later(
    web: WebServer,
    failure: int | None,
    failing_write: int,
    caplog: Logs,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    web.go_to(90)
    write_file, writes = disk.write_file, []

    def write(path: Path, *args: object, **options: object) -> None:
        if path.parent == web.sealing:
            if len(writes) == failing_write:
                raise RuntimeError("a bug") if failure is None else OSError(failure, "no")
            writes.append(path)
        write_file(path, *args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(disk, "write_file", write)
        web.send()
        web.send()
    assert caplog.text.count("old sealing keys can't be deleted") == 1
    web.send()
    assert not web.thief_has_first_key()
    assert Identity.load(web.path).keys.lost() == []


SENDS_ON_A_LATER_DAY = """
import sys, time, types
import ciphermq
from ciphermq._common import clock

identity, database, now_ms = sys.argv[1:]
clock.source = types.SimpleNamespace(**vars(time))
clock.source.time_ns = lambda: int(now_ms) * 10**6
clock.source.time = lambda: int(now_ms) / 1000
with ciphermq.Outbox(database, identity=identity) as outbox:
    print("ready", flush=True)
    sys.stdin.read()
    outbox.add("order", to="alice")
"""


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.mark.long
def test_two_processes_delete_at_once(web: WebServer, stack: ExitStack) -> None:
    web.go_to(90)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    processes = []
    for name in ("one.db", "two.db"):
        arguments = [web.path, web.directory / name, str(now_ms())]
        command = [sys.executable, "-c", SENDS_ON_A_LATER_DAY, *arguments]
        processes.append(stack.enter_context(subprocess.Popen(command, text=True, **pipes)))
    assert [each.stdout.readline() for each in processes] == ["ready\n"] * 2
    for each in processes:
        each.stdin.close()
    assert [(each.stderr.read(), each.wait()) for each in processes] == [("", 0)] * 2
    assert not web.thief_has_first_key()
    assert first_day(web.sealing) == web.calendar.first_day + 1
