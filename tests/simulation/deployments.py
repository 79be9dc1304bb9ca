"""The deployment that a run begins with. A process makes each part once, and runs get copies."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

from ciphermq import deployment
from ciphermq._common.clock import now_ms
from ciphermq.crypto.pki.issued import ISSUED
from simulation.runtime.network import Network
from simulation.runtime.process import Machine, Process
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.scratch import scratch_directory
from simulation.runtime.substitutions import substituted
from support.queues.deployment import Deployment, make_deployment


class _SavedPath(NamedTuple):
    """A file, or a directory if it has no content."""

    name: str
    mode: int
    content: bytes | None


def copy_of_deployment(directory: Path, clients: Iterable[str]) -> Deployment:
    """A deployment below `directory`, issued at the time when every simulation starts."""
    made = deployment.Deployment(directory / "deployment")
    _restore(made.home, _without_clients())
    issued = made.ca / ISSUED
    for number, name in enumerate(clients, len(list(issued.iterdir())) + 1):
        identity, certificate = _client(name)
        _restore(made.identity(name), identity)
        # The CA lists its certificates by these numbers.
        serial = certificate.name.partition("-")[2]
        _restore(issued, [certificate._replace(name=f"{number:06}-{serial}")])
    return Deployment(made, None)


@cache
def _without_clients() -> list[_SavedPath]:
    with _at_the_start() as directory:
        return _saved(make_deployment(directory, at_ms=now_ms()).home)


@cache
def _client(name: str) -> tuple[list[_SavedPath], _SavedPath]:
    """A client's identity, and the CA's copy of its certificate."""
    with scratch_directory() as directory:
        made = copy_of_deployment(directory, ())
        with _at_the_start():
            identity = made.add(name, at_ms=now_ms())
        return _saved(identity), _saved(made.ca_dir / ISSUED)[-1]


@contextmanager
def _at_the_start() -> Iterator[Path]:
    # A scheduler of its own: otherwise a process's first run would get other random numbers.
    scheduler = Scheduler(0)
    scheduler.actor = Process(scheduler, Machine("operator"), on_error=print)
    network = Network(scheduler, latency=0, window=0, descriptor=-1)
    with scratch_directory() as directory, substituted(scheduler, network):
        yield directory


def _saved(top: Path) -> list[_SavedPath]:
    return [
        _SavedPath(
            str(path.relative_to(top)),
            path.stat().st_mode & 0o777,
            None if path.is_dir() else path.read_bytes(),
        )
        for path in [top, *sorted(top.rglob("*"))]
    ]


def _restore(top: Path, saved: Iterable[_SavedPath]) -> None:
    for name, mode, content in saved:
        path = top / name
        if content is None:
            path.mkdir(mode, parents=True)
        else:
            path.write_bytes(content)
            path.chmod(mode)
