"""Runs the demo: sends lines, kills processes and compares the result."""

from __future__ import annotations

import hashlib
import itertools
import json
import re
import sysconfig
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists, is_file
from ciphermq.cli.demo.report import DemoReport, ReportRow
from ciphermq.errors import Unfinished
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port

if TYPE_CHECKING:
    from rich.console import Console

    from ciphermq.identity.tokens import TokenPlan

_SENDER: Final = "alice"
_RECEIVER: Final = "bob"
_KILL_RECEIVER_AT: Final = 0.3
_KILL_BROKER_AT: Final = 0.6
"""The fractions of the data that must have arrived before each process is killed. The receiver is
killed first, so that its restarted process sees and counts the redeliveries that both kills cause.
"""
_POLL_INTERVAL: Final = 0.005
_STALL_TIMEOUT: Final = 120.0
"""Seconds without any progress after which the demo fails. Slow machines need a long time."""


class DemoResult(msgspec.Struct, frozen=True):
    """The result of a run."""

    sent: int
    confirmed: int
    received: int
    duplicates_dropped: int
    lost: int
    shown_twice: int
    checksum_equal: bool
    kills: int
    messages_per_second: int

    @property
    def perfect(self) -> bool:
        """Whether every line was received once, in order."""
        return self.checksum_equal and not self.lost and not self.shown_twice

    def as_dict(self) -> dict[str, Any]:
        return msgspec.structs.asdict(self)


def run_broker_demo(
    directory: Path,
    *,
    messages: int,
    kill: bool,
    softhsm: bool,
    keep: Path | None,
    console: Console,
) -> DemoReport:
    """Run the demo in `directory`. `keep` is the value of ``--keep``."""
    result = DemoRun(directory, messages, kill=kill, console=console, softhsm=softhsm).run()
    rows = (
        ReportRow("sent", f"{result.sent:,}"),
        ReportRow("confirmed, on the broker's disk", f"{result.confirmed:,}"),
        ReportRow("received", f"{result.received:,}"),
        ReportRow("SIGKILLs", f"{result.kills}"),
        ReportRow("duplicates dropped", f"{result.duplicates_dropped:,}"),
        ReportRow("delivered twice", f"{result.shown_twice:,}", decisive=True),
        ReportRow("lost", f"{result.lost:,}", decisive=True),
        ReportRow("checksums", "equal" if result.checksum_equal else "DIFFERENT", decisive=True),
        ReportRow("messages a second, with restarts", f"{result.messages_per_second:,}"),
    )
    return DemoReport(result.perfect, result.as_dict(), rows, _where_next(keep))


def _where_next(keep: Path | None) -> str:
    if keep is None:
        return """Where to look next:
  docs/start/tutorial.md                makes a queue of your own in ten minutes
  docs/start/guarantees.md              says why nothing was lost
  ciphermq demo --keep DIR              keeps all files of the demo"""
    home = keep / "run" / "deployment"
    return f"""Everything is in {keep}. Try:
  ciphermq server --home {shell_words(home)} &
  ciphermq status --home {shell_words(home)} -i admin
  ciphermq journal stats {shell_words(home / "server" / "data")}"""


class DemoRun:
    """One run in `directory`: one client sends lines to another while processes are killed."""

    def __init__(
        self,
        directory: Path,
        messages: int,
        *,
        kill: bool,
        console: Console,
        softhsm: bool = False,
    ) -> None:
        """With `softhsm`, the receiver's key is stored on a SoftHSM token made for this run."""
        self._softhsm = softhsm
        self._directory = directory
        self._messages = messages
        self._console = console
        self._sent = directory / "sent.txt"
        self._received = directory / "received.txt"
        self._planned_kills = [
            (_KILL_RECEIVER_AT, self._kill_receiver),
            (_KILL_BROKER_AT, self._kill_broker),
        ] * kill
        self._kills = 0
        self._broker: CommandProcess
        self._receiver: CommandProcess

    def run(self) -> DemoResult:
        lines, source = real_lines(self._messages)
        self._sent.write_bytes(b"".join(lines))
        self._say(f"{len(lines):,} lines of {source}")
        clients = [_SENDER, _RECEIVER]
        with TemporaryDeployment(
            self._directory / "run", clients, port=free_port(), plans=self._plans()
        ) as deployment:
            return self._run_processes(deployment, lines)

    def _plans(self) -> dict[str, TokenPlan]:
        if not self._softhsm:
            return {}
        from ciphermq.testing.softhsm import SoftToken

        made = SoftToken(self._directory / "hsm")
        self._say(f"{_RECEIVER}'s key is made on {made.token} of SoftHSM, and stays there")
        return {_RECEIVER: made.plan()}

    def _run_processes(self, deployment: TemporaryDeployment, lines: list[bytes]) -> DemoResult:
        self._broker = deployment.broker()
        self._say("a broker listens, for mutual TLS only")
        deployment.register(_RECEIVER)
        self._receiver = self._start_receiver(deployment)
        began = time.monotonic()
        sender = self._start_sender(deployment)
        with progress_bar(self._console) as progress:
            bar = progress.add_task("received", total=len(lines))
            for share in self._poll_progress(sender):
                progress.update(bar, completed=int(share * len(lines)))
                if self._planned_kills and share >= self._planned_kills[0][0]:
                    self._planned_kills.pop(0)[1](deployment)
        took = time.monotonic() - began
        confirmed = json.loads(sender.output.splitlines()[-1])["confirmed"]
        deployment.wait_until_empty(_RECEIVER)
        self._receiver.stop()
        self._broker.stop()
        duplicates = re.search(r"(\d+) duplicate", self._receiver.output)
        dropped = int(duplicates[1]) if duplicates else 0
        return self._compare(lines, confirmed, dropped, took)

    # --- processes ------------------------------------------------------------------------------

    def _start_sender(self, deployment: TemporaryDeployment) -> CommandProcess:
        outbox = str(self._directory / "outbox.sqlite")
        words = ("send", _RECEIVER, str(self._sent), "--outbox", outbox, "--json")
        return deployment.start("sender", *words, identity=_SENDER)

    def _start_receiver(self, deployment: TemporaryDeployment) -> CommandProcess:
        inbox = str(self._directory / "inbox.sqlite")
        words = ("receive", "--inbox", inbox, "--raw", "--to", str(self._received))
        return deployment.start("receiver", *words, identity=_RECEIVER)

    def _kill_broker(self, deployment: TemporaryDeployment) -> None:
        self._broker.kill()
        self._kills += 1
        self._say("the broker is killed with SIGKILL, and started again")
        self._broker = deployment.broker()

    def _kill_receiver(self, deployment: TemporaryDeployment) -> None:
        self._receiver.kill()
        self._kills += 1
        self._say("the receiver is killed with SIGKILL, and started again")
        deployment.wait_for_consumers(0)
        self._receiver = self._start_receiver(deployment)
        # Wait until the new receiver is consuming. The broker is killed next, and a receiver that
        # has not connected yet would not wait for the broker to come back.
        deployment.wait_for_consumers(1)

    # --- watching -------------------------------------------------------------------------------

    def _poll_progress(self, sender: CommandProcess) -> Iterator[float]:
        """Poll and yield the fraction received, until all has arrived and the sender has exited."""
        total = self._sent.stat().st_size
        size, changed = 0, time.monotonic()
        while size < total or sender.running or self._planned_kills:
            yield min(size / total, 1.0)
            time.sleep(_POLL_INTERVAL)
            before, size = size, self._received.stat().st_size if exists(self._received) else 0
            if size != before:
                changed = time.monotonic()
            elif time.monotonic() - changed > _STALL_TIMEOUT:
                raise Unfinished(
                    f"nothing was received for {_STALL_TIMEOUT:g} s, with {size} of {total} bytes "
                    "received; with --keep DIR the logs are left in DIR/run"
                )
            for process in (self._broker, self._receiver, sender):
                if not process.running and (process is not sender or process.wait()):
                    raise Unfinished(f"{process.name} ended by itself: {process.output}")
        yield 1.0

    def _compare(self, lines: list[bytes], confirmed: int, dropped: int, took: float) -> DemoResult:
        result = self._received.read_bytes()
        received = result.splitlines(keepends=True)
        missing, extra = Counter(lines), Counter(received)
        missing.subtract(received)
        extra.subtract(lines)
        return DemoResult(
            sent=len(lines),
            confirmed=confirmed,
            received=len(received),
            duplicates_dropped=dropped,
            lost=(+missing).total(),
            shown_twice=(+extra).total(),
            checksum_equal=_checksum(result) == _checksum(self._sent.read_bytes()),
            kills=self._kills,
            messages_per_second=round(len(received) / took),
        )

    def _say(self, sentence: str) -> None:
        self._console.print(f"[dim]·[/dim] {sentence}", highlight=False)


def progress_bar(console: Console) -> Progress:
    """Make the bar that shows how many messages have arrived."""
    columns = (BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    return Progress(TextColumn("{task.description}"), *columns, console=console)


def _checksum(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


# --- what is sent ---------------------------------------------------------------------------------


def real_lines(count: int) -> tuple[list[bytes], str]:
    """Return `count` lines of text from this machine, and the name of their source.

    The source is the word lists, the lists of installed files, or else Python's library. If it has
    too few lines, they are repeated.
    """
    for source, paths in (
        ("words of /usr/share/dict", Path("/usr/share/dict").glob("*")),
        ("this machine's package lists", Path("/var/lib/dpkg/info").glob("*.list")),
        ("Python's own library", Path(sysconfig.get_path("stdlib")).rglob("*.py")),
    ):
        found = list(itertools.islice(_lines_of(paths), count))
        if found:
            return list(itertools.islice(itertools.cycle(found), count)), source
    raise Unfinished("this machine has no text to send: not even Python's own library")


def _lines_of(paths: Iterable[Path]) -> Iterator[bytes]:
    for path in sorted(path for path in paths if is_file(path)):
        for line in path.read_bytes().splitlines():
            yield line + b"\n"
