"""Write what users of a release have stored, with that release's own code.

    .venv/bin/python tests/system/promises/make_stored.py COMMIT

Makes `stored-COMMIT.tar.xz` here: a broker's directory with a journal and a catalog, an Inbox and
an Outbox half done, identities, one of them exported, and a proxy's configuration. The old code
runs from a copy of that commit, on the packages installed here. Names and keys in it are for tests
alone.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from ciphermq.testing.processes import free_port

HERE = Path(__file__).parent
LINES = 40
PROXY = """\
DATACENTER SET dc1
BACKEND ADD b1 dc1 127.0.0.1 5672
BACKEND ADD_DNS b2 dc2 localhost 5673 SEND-PROXY
FARM ADD blue round-robin b1 b2
FARM PARTITION blue datacenter-affinity
MAP FARM / blue
MAP BACKEND "with a space" b1
MAP DEFAULT blue
LIMIT CONN_RATE VHOST / 10
LIMIT DATA_RATE DEFAULT 1000000
VHOST PAUSE "with a space"
TIMEOUT SET connect 20
CONFIG SAVE
"""


def configure_proxy(where: Path, environment: dict[str, str]) -> None:
    """Leave `proxy.toml` there, as a running proxy saves it."""
    python = [sys.executable, "-m"]
    proxy = subprocess.Popen(
        [*python, "ciphermq.proxy.main", "--control", "control", "--config", "proxy.toml"],
        cwd=where, env=environment,
    )  # fmt: skip
    try:
        while not (where / "control").exists():
            time.sleep(0.05)
        for command in PROXY.splitlines():
            subprocess.run(
                [*python, "ciphermq.proxy.ctl", "control", command],
                cwd=where, env=environment, check=True, timeout=30,
            )  # fmt: skip
    finally:
        proxy.terminate()
        proxy.wait()
    for left in where.glob("control*"):
        left.unlink()


def main(commit: str) -> None:
    """Make the archive."""
    with tempfile.TemporaryDirectory() as scratch:
        where, old = Path(scratch, "stored"), Path(scratch, "old")
        where.mkdir()
        old.mkdir()
        source = subprocess.run(["git", "archive", commit, "src"], capture_output=True, check=True)
        subprocess.run(["tar", "-x", "-C", old], input=source.stdout, check=True)
        port = free_port()
        environment = {
            **os.environ,
            "PYTHONPATH": str(old / "src"),
            "CIPHERMQ_PASSPHRASE": "x",
            "CIPHERMQ_HOME": "home",
            "CIPHERMQ_SERVER__ADDRESS": f"127.0.0.1:{port}",
        }

        def run(*words: str, fails: bool = False) -> None:
            client = words[0] in {"send", "receive", "queues", "exchanges", "bind"}
            url = ["--url", f"cmq://localhost:{port}"] if client else []
            ended = subprocess.run(
                [sys.executable, "-m", "ciphermq", *words, *url],
                cwd=where, env=environment, capture_output=True, text=True, timeout=60,
            )  # fmt: skip
            if bool(ended.returncode) != fails:
                sys.exit(f"{' '.join(words)}: {ended.stderr or ended.stdout}")

        (where / "first.txt").write_text("".join(f"first {n:02}\n" for n in range(LINES)))
        (where / "second.txt").write_text("".join(f"second {n:02}\n" for n in range(LINES)))
        run("init", "home")
        run("identity", "add", "alice", "bob", "carol", "--no-passphrase")
        broker = subprocess.Popen(
            [sys.executable, "-m", "ciphermq", "server", "--config", "home/server/config.toml"],
            cwd=where, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            assert broker.stdout is not None
            broker.stdout.readline()
            run("receive", "-i", "bob", "--wait", "1")
            run("send", "bob", "first.txt", "-i", "alice", "--outbox", "alice.outbox")
            inbox = ("--inbox", "bob.inbox", "--raw", "--to", "got.txt")
            run("receive", "-i", "bob", *inbox, "-n", "15")
            run("queues", "declare", "jobs", "-i", "bob")
            run("exchanges", "declare", "orders", "--type", "topic", "-i", "bob")
            run("bind", "orders", "jobs", "--key", "eu.#", "-i", "bob")
            run("send", "bob", "second.txt", "--exchange", "orders", "-k", "eu.de", "-i", "bob")
        finally:
            broker.send_signal(signal.SIGKILL)
            broker.wait()
        away = ("--outbox", "alice.outbox", "--wait-for-broker", "1", "--confirm-timeout", "2")
        run("send", "bob", "second.txt", "-i", "alice", *away, fails=True)
        run("identity", "export", "carol", "carol.identity")
        configure_proxy(where, environment)
        with tarfile.open(HERE / f"stored-{commit}.tar.xz", "w:xz", preset=9) as archive:
            archive.add(where, arcname=".")


if __name__ == "__main__":
    main(sys.argv[1])
