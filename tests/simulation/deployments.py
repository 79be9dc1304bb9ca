"""The deployment that every run begins with. A process makes it once, and each run gets a copy."""

from __future__ import annotations

import tempfile
from functools import cache
from pathlib import Path
from typing import NamedTuple

from ciphermq import deployment
from ciphermq._common.clock import now_ms
from simulation.runtime.network import Network
from simulation.runtime.process import Machine, Process
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.substitutions import substituted
from support.deployment import Deployment, make_deployment


class _Entry(NamedTuple):
    """A file, or a directory if it has no content."""

    name: Path
    mode: int
    content: bytes | None


def copy_of_deployment(directory: Path, clients: tuple[str, ...]) -> Deployment:
    """A deployment below `directory`, issued at the time when every simulation starts."""
    made = deployment.Deployment(directory / "deployment")
    for name, mode, content in _original(clients):
        path = made.home / name
        if content is None:
            path.mkdir(mode)
        else:
            path.write_bytes(content)
            path.chmod(mode)
    return Deployment(made, None)


@cache
def _original(clients: tuple[str, ...]) -> list[_Entry]:
    with tempfile.TemporaryDirectory(prefix="ciphermq-simulation-") as directory:
        # A scheduler of its own: otherwise the first run would have fewer random numbers left.
        scheduler = Scheduler(0)
        scheduler.actor = Process(scheduler, Machine("operator"), on_error=print)
        with substituted(scheduler, Network(scheduler, latency=0, window=0, descriptor=-1)):
            home = make_deployment(Path(directory), clients, at_ms=now_ms()).home
        return [
            _Entry(
                path.relative_to(home),
                path.stat().st_mode & 0o777,
                None if path.is_dir() else path.read_bytes(),
            )
            for path in [home, *sorted(home.rglob("*"))]
        ]
