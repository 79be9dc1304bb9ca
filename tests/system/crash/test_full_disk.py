"""A real broker whose data and logs are on a small file system that fills up."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq import sync
from ciphermq._common.limits import MIB
from ciphermq.errors import NoSpace, WaitTimeout
from ciphermq.testing.processes import CommandProcess, Place, free_port
from support.machine.small_disk import small_disk
from support.queues.deployment import make_deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

MESSAGE = bytes(MIB // 4)


class SmallBroker:
    """A broker with 20 MiB of disk, 12 of them its reserve."""

    def __init__(self, directory: Path, mount: Path, disk: Path) -> None:
        self.disk = disk
        self._port = free_port()
        self._deployment = make_deployment(directory, ["alice", "bob", "carol"], port=self._port)
        self._log = directory / "broker.log"
        self._settings = {
            "CIPHERMQ_STORAGE__DIRECTORY": str(mount / "data"),
            "CIPHERMQ_STORAGE__RESERVE_MB": "12",
            "CIPHERMQ_LOGGING__DIRECTORY": str(mount / "logs"),
        }
        enter = ("nsenter", "--target", disk.parts[2], "--user", "--mount")
        self._place = Place(enter=(*enter, "--preserve-credentials"))
        self.process: CommandProcess

    def start(self) -> None:
        words = ["server", "--config", str(self._deployment.config)]
        self.process = CommandProcess(
            "broker", words, log=self._log, environment=self._settings, place=self._place
        )
        self.process.wait_for("ciphermq ready")

    def connect(self, name: str) -> sync.Client:
        return sync.connect(f"cmq://127.0.0.1:{self._port}", identity=self._deployment.load(name))

    def send_until_full(self, receiver: str, most: int = 1000) -> int:
        """Return how many messages were confirmed."""
        sent = 0
        with contextlib.suppress(NoSpace), self.connect("alice") as alice:
            sender = alice.sender(receiver, timeout=2)
            while sent < most:
                try:
                    sender.send(MESSAGE)
                except WaitTimeout as error:
                    # If the time runs out while a retry is on its way, the client can't know that
                    # this retry is refused too. Send again, until the client raises `NoSpace`.
                    if "no space left" not in str(error):
                        raise
                    continue
                sent += 1
        return sent

    def take_free_space(self) -> None:
        """Fill the disk, as another program would."""
        with contextlib.suppress(OSError), (self.disk / "other").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        assert shutil.disk_usage(self.disk).free == 0

    def waiting(self, queue: str) -> int:
        with self.connect("admin") as admin:
            return next(
                row["messages_ready"] for row in admin.rows("queues") if row["name"] == queue
            )

    def wait_for_free_space(self) -> None:
        deadline = time.monotonic() + TIMEOUT
        reserve = self.disk / "data" / "journal" / "reserve"
        while reserve.stat().st_size < 12 * MIB or shutil.disk_usage(self.disk).free < MIB:
            assert self.process.running, self.process.output
            assert time.monotonic() < deadline, self.process.output
            time.sleep(0.05)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[SmallBroker]:
    (tmp_path / "disk").mkdir()
    with small_disk(tmp_path / "disk", 20 * MIB) as disk:
        broker = SmallBroker(tmp_path, tmp_path / "disk", disk)
        try:
            broker.start()
            for name in ("alice", "bob"):
                with broker.connect(name) as client:
                    client.register_key()
            yield broker
        finally:
            broker.process.kill()


@pytest.mark.parametrize(
    ("end", "way_out"), [("stop", "consume"), ("kill", "purge"), (None, "consume")]
)
def test_an_operator_gets_out_without_deleting_a_file(
    broker: SmallBroker, end: str | None, way_out: str
) -> None:
    assert broker.send_until_full("bob", 12) == 12
    kept = broker.send_until_full("alice")
    broker.take_free_space()
    if end is not None:
        getattr(broker.process, end)()
        broker.take_free_space()  # a catalog that is closed frees some
        broker.start()
        broker.take_free_space()
    with broker.connect("carol") as carol:  # as a receiver does whose key was renewed
        carol.register_key()
    if way_out == "purge":
        with broker.connect("admin") as admin:
            assert admin.purge("bob") == 12
    else:
        with broker.connect("bob") as bob, bob.receiver(limit=12) as messages:
            assert [message.payload for message in messages] == [MESSAGE] * 12
    broker.wait_for_free_space()
    assert (broker.waiting("bob"), broker.waiting("alice")) == (0, kept)
    assert broker.send_until_full("bob", 2) == 2
