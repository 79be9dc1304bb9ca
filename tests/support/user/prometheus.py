"""A real Prometheus, Debian's package, in a folder of its own."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from ciphermq.testing.processes import free_port
from support.suite.tiers import require_extended_run
from support.waiting import TIMEOUT


def program(name: str) -> str:
    """Return the program's path. If it is missing, skip the test, except in CI."""
    require_extended_run(name)
    if found := shutil.which(name):
        return found
    if os.environ.get("CI") == "true":
        pytest.fail(f"{name} is missing: tests/services installs it")
    pytest.skip(f"needs {name}")


class Prometheus:
    """A server that answers queries."""

    def __init__(self, client: httpx.Client, log: Path) -> None:
        self.client = client
        self._log = log

    def result(self, query: str) -> list[dict[str, Any]]:
        """A query's result: samples with their labels. Empty while the server starts."""
        try:
            answer = self.client.get("query", params={"query": query}).json()
        except httpx.TransportError, json.JSONDecodeError:
            return []
        if answer["status"] == "error" and answer["errorType"] == "unavailable":
            return []
        assert answer["status"] == "success", (query, answer)
        found: list[dict[str, Any]] = answer["data"]["result"]
        return found

    def value(self, query: str) -> float | None:
        """The first value of a query's result; None while there is none."""
        found = self.result(query)
        return float(found[0]["value"][1]) if found else None

    def until(self, query: str, seconds: float = TIMEOUT) -> list[dict[str, Any]]:
        """Wait until a query has a result."""
        deadline = time.monotonic() + seconds
        while not (found := self.result(query)):
            assert time.monotonic() < deadline, f"never: {query}\n{self._log.read_text()}"
            time.sleep(0.2)
        return found


@contextmanager
def prometheus(directory: Path, targets: Mapping[str, str], rules: Path) -> Iterator[Prometheus]:
    """Run a server that scrapes each job's address in `targets` and evaluates `rules` every
    second."""
    jobs = [
        {"job_name": job, "static_configs": [{"targets": [target]}]}
        for job, target in targets.items()
    ]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(rules)],
        "scrape_configs": jobs,
    }
    (directory / "prometheus.yaml").write_text(json.dumps(config))
    where = f"127.0.0.1:{free_port()}"
    words = [
        program("prometheus"),
        f"--config.file={directory}/prometheus.yaml",
        f"--storage.tsdb.path={directory}/data",
        f"--web.listen-address={where}",
    ]
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log)
    try:
        with httpx.Client(base_url=f"http://{where}/api/v1/", trust_env=False) as client:
            yield Prometheus(client, directory / "log")
    finally:
        process.terminate()
        process.wait(TIMEOUT)
