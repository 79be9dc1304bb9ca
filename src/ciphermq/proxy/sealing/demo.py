"""``ciphermq-proxy demo``: a Celery application whose tasks RabbitMQ can't read.

The demo starts RabbitMQ, two proxies that encrypt messages, and an unchanged Celery application.
One process calls a task, and another runs it. While the task waits in its queue, the demo shows
what an administrator of RabbitMQ can see of it.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from ciphermq import deployment
from ciphermq._common.clock import now_ms
from ciphermq.amqp.records import export_records
from ciphermq.errors import CipherMQError, Unfinished, UsageError
from ciphermq.identity import enrol
from ciphermq.identity.identity import Identity
from ciphermq.testing.processes import LAUNCH, START_TIMEOUT, descendants, free_port
from ciphermq.testing.rabbitmq import USER, RabbitNode

CARD: Final = "4929 1234 5678 9012"
_TRACE: Final = "traced"
_PROGRAM: Final = """\
import os, sys
from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"], backend="rpc://")


@app.task
def pay(card, amount):
    return f"{amount} paid with the card ending in {card[-4:]}"


if __name__ == "__main__":
    waiting = pay.delay(sys.argv[1], "30 €")
    print("sent", flush=True)
    print(waiting.get(timeout=60))
"""


class SealedDemo:
    """The processes of one demo, in a new directory."""

    def __init__(self, directory: Path, rabbit: RabbitNode, stack: ExitStack) -> None:
        self._directory = directory
        self._rabbit = rabbit
        self._stack = stack
        made = deployment.make(directory / "deployment", now_ms=now_ms(), passphrase=None)
        authority = made.open_authority(None)
        self._keys = directory / "keys"
        self._identities = {}
        for name in ("shop", "worker"):
            path = self._identities[name] = made.identity(name)
            # An identity must have a CipherMQ broker's URL, but the demo never connects to that
            # URL.
            url = "cmq://localhost"
            enrol.create(path, name=name, url=url, authority=authority, now_ms=now_ms())
            export_records(Identity.load(path), self._keys)
        (directory / "shop.py").write_text(_PROGRAM)
        self.pids: list[int] = []
        """The process ids of the proxies and their workers, in the order of their starts."""

    def proxy(self, name: str) -> str:
        """Start the proxy for "shop" or "worker", and return the AMQP URL at which it listens."""
        port, control = free_port(), self._directory / f"{name}.control"
        config = control.with_suffix(".toml")
        # Both sides publish: the shop sends tasks, and the worker sends results. So both get the
        # same rules, and each can open all messages.
        config.write_text(
            f"""\
default = {{ backend = "rabbitmq" }}

[backends.rabbitmq]
datacenter = "here"
host = "127.0.0.1"
port = {self._rabbit.port}

[[listeners]]
port = {port}
address = "127.0.0.1"

[sealing]
identity = {json.dumps(str(self._identities[name]))}
keys = {json.dumps(str(self._keys))}

[[sealing.publish]]
name = "tasks"
vhost = "/"
exchange = "*"
routing_key = "#"
receivers = ["shop", "worker"]

[[sealing.consume]]
vhost = "/"
queue = "*"
rules = ["tasks"]
senders = ["shop", "worker"]
"""
        )
        config.chmod(0o600)
        words = ["--control", str(control), "--config", str(config), "--workers", "1"]
        proxy = self._start(f"{name}-proxy", "-m", "ciphermq.proxy.main", *words, ready="ready on")
        self.pids += [proxy.pid, *descendants(proxy.pid)]
        return self._rabbit.url(port=port)

    def call(self, broker: str) -> subprocess.Popen[bytes]:
        """Call the task, and leave the caller waiting for its result."""
        return self._start("caller", "shop.py", CARD, broker=broker, ready="sent")

    def work(self, broker: str) -> None:
        """Start a worker."""
        words = ["-A", "shop", "worker", "--pool", "solo", "--loglevel", "INFO", "-n", "demo"]
        self._start("worker", "-m", "celery", *words, broker=broker, ready=" ready.")

    def seen_by_rabbitmq(self) -> list[dict[str, Any]]:
        """Return the waiting messages, as RabbitMQ's management page shows them."""
        asked = {"count": 10, "ackmode": "ack_requeue_true", "encoding": "base64"}
        found: list[dict[str, Any]] = []
        deadline = time.monotonic() + START_TIMEOUT
        while not found and time.monotonic() < deadline:
            found = self._rabbit.api("POST", "queues/%2F/celery/get", asked)
        return found

    def trace(self) -> None:
        """Make RabbitMQ copy every published or delivered message into a trace queue."""
        self._rabbit.api("PUT", f"queues/%2F/{_TRACE}", {})
        binding = {"routing_key": "#"}
        self._rabbit.api("POST", f"bindings/%2F/e/amq.rabbitmq.trace/q/{_TRACE}", binding)
        self._rabbit.api("PUT", "vhosts/%2F", {"tracing": True})

    def traced(self) -> list[bytes]:
        """Return the traced messages, each as its body followed by its properties."""
        asked = {"count": 10_000, "ackmode": "ack_requeue_false", "encoding": "base64"}
        found = self._rabbit.api("POST", f"queues/%2F/{_TRACE}/get", asked)
        return [
            base64.b64decode(message["payload"]) + json.dumps(message["properties"]).encode()
            for message in found
        ]

    def output(self, name: str) -> str:
        """Return what the process `name` has printed so far."""
        return (self._directory / f"{name}.log").read_text(errors="replace")

    def _start(
        self, name: str, *words: str, ready: str, broker: str = ""
    ) -> subprocess.Popen[bytes]:
        log = self._directory / f"{name}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(  # noqa: S603 - our own command, no shell
                [
                    sys.executable,
                    "-I",
                    "-S",
                    "-c",
                    LAUNCH,
                    str(os.getpid()),
                    sys.executable,
                    *words,
                ],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                cwd=self._directory,
                env={**os.environ, "BROKER": broker, "PYTHONUNBUFFERED": "1"},
                start_new_session=True,
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        _wait_until(lambda: ready in self.output(name), process, lambda: self.output(name))
        return process


def _wait_until(holds: Any, process: subprocess.Popen[bytes], output: Any) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while not holds():
        if process.poll() is not None or time.monotonic() > deadline:
            raise Unfinished(f"a process of the demo did not start:\n{output()[-2000:]}")
        time.sleep(0.05)


@contextmanager
def _directory() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="ciphermq-demo-"))
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


def run(*, as_json: bool, hold: bool) -> bool:
    """Run the demo. Return whether the task's result arrived and RabbitMQ could read nothing."""

    def say(text: str) -> None:
        if not as_json:
            print(text, flush=True)

    if find_spec("celery") is None:
        raise UsageError("the demo runs a Celery application: pip install celery")
    with _directory() as directory, ExitStack() as stack:
        say("Starting RabbitMQ and two proxies …")
        rabbit = stack.enter_context(RabbitNode(directory / "rabbitmq"))
        demo = SealedDemo(directory, rabbit, stack)
        shop, worker = demo.proxy("shop"), demo.proxy("worker")
        demo.trace()
        say(f"\nA Celery application calls pay({CARD!r}, '30 €') through its proxy.")
        caller = demo.call(shop)
        seen = demo.seen_by_rabbitmq()
        shown = b"".join(base64.b64decode(message["payload"]) for message in seen)
        readable = not seen or CARD.encode() in shown or CARD in json.dumps(seen)
        for message in seen:
            say(f"RabbitMQ has a message of {message['payload_bytes']} bytes. Its properties:")
            say(f"  {json.dumps(message['properties'])}")
            say(f"and its body, which begins like this in base64:\n  {message['payload'][:88]}…")
        say(f"The card's number is {'' if readable else 'not '}in it.")
        if hold:
            say(
                f"\nSee for yourself: http://127.0.0.1:{rabbit.management}/#/queues/%2F/celery\n"
                f"  user {USER}, password {rabbit.password}\n"
                "Press Enter to start the worker."
            )
            sys.stdin.readline()
        demo.work(worker)
        caller.wait(START_TIMEOUT)
        result = demo.output("caller").splitlines()[-1]
        say(f"\nThe worker, behind its own proxy, answers:\n  {result}")
        traced = demo.traced()
        plain = sum(any(word.encode() in copy for word in (CARD, "paid with")) for copy in traced)
        say(
            f"\nRabbitMQ's tracing has {len(traced)} copies of messages: the task, its result, and "
            f"what workers tell each other. {plain or 'None'} can be read."
        )
        good = not readable and not plain and bool(traced) and result.endswith(CARD[-4:])
        if as_json:
            found = {"traced": len(traced), "readable": readable or plain > 0, "result": result}
            print(json.dumps(found))
        return good


def main() -> None:
    """The entry point: `ciphermq-proxy demo` runs this module."""
    parser = argparse.ArgumentParser(prog="ciphermq-proxy demo", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--hold", action="store_true", help="wait, for a look at RabbitMQ's page")
    options = parser.parse_args()
    try:
        good = run(as_json=options.json, hold=options.hold)
    except CipherMQError as error:
        sys.exit(f"ciphermq-proxy demo: {error}")
    sys.exit(0 if good else 1)


if __name__ == "__main__":
    main()
