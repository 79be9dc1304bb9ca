"""Messages through RabbitMQ, direct and sealed by two proxies: rate, round trips, the proxies' CPU.

A minimal client publishes messages of 1 KiB to a classic queue, and another reads them, at the same
time: directly, and through a sealing proxy of one worker on either side. Needs Debian's
rabbitmq-server.
"""

from __future__ import annotations

import argparse
import socket
import ssl
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from pamqp import commands, frame

from bench import machine
from bench.proxy_load import HEADER, TUNE_OK, message, open_to
from ciphermq.proxy.sealing.demo import SealedDemo
from ciphermq.testing.rabbitmq import USER, RabbitNode

PAYLOAD: Final = 1024
ROUND_TRIPS: Final = 2000
DELIVER: Final = b"\0\x3c\0\x3c\x01t"
"""The beginning of a delivery for the consumer `t`. The payloads are zeros, which don't have it."""


class Side:
    """A connection with one channel."""

    def __init__(self, port: int, password: str, tls: ssl.SSLContext | None = None) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port))
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock.settimeout(120)
        if tls is not None:
            self.sock = tls.wrap_socket(self.sock)
        login = f"\0{USER}\0{password}".encode()
        start_ok = commands.Connection.StartOk({}, "PLAIN", login.decode(), "en_US")
        for said in (HEADER, frame.marshal(start_ok, 0), TUNE_OK + open_to("/")):
            self.sock.sendall(said)
            self.sock.recv(1 << 16)
        self.ask(commands.Channel.Open())

    def ask(self, method: Any) -> None:
        """Send a method that has an answer, and wait for it."""
        self.sock.sendall(frame.marshal(method, 1))
        self.sock.recv(1 << 16)

    def publish(self, count: int) -> None:
        """Publish that many messages, and return when the broker has read them."""
        some = message(PAYLOAD, "bench") * 64
        for _ in range(count // 64):
            self.sock.sendall(some)
        self.ask(commands.Channel.Close(200, "OK", 0, 0))

    def consume(self, count: int) -> None:
        """Read that many deliveries."""
        tail = b""
        while count > 0:
            data = tail + self.sock.recv(1 << 20)
            if len(data) == len(tail):
                raise ConnectionError("the broker has ended the connection")
            found = data.count(DELIVER)
            count -= found
            # Keep the last bytes, which may hold the start of the next delivery's marker.
            tail = data[-len(DELIVER) + 1 :]


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Alternate direct and sealed rounds, and report the medians."""
    cores = machine.two_cores()
    count = max(64, options.messages // 64 * 64)
    with ExitStack() as stack:
        directory.joinpath("demo").mkdir()
        rabbit = stack.enter_context(RabbitNode(directory / "rabbitmq"))
        demo = SealedDemo(directory / "demo", rabbit, stack)
        ports = [
            int(demo.proxy(name).rsplit("/", 1)[0].rsplit(":", 1)[1]) for name in ("shop", "worker")
        ]
        ways = {"direct": (rabbit.port, rabbit.port), "sealed": (ports[0], ports[1])}
        found: dict[str, list[dict[str, float]]] = {way: [] for way in ways}
        for _ in range(options.rounds):
            for way, (to, from_) in ways.items():
                found[way].append(_through(to, from_, rabbit.password, count, demo.pids))
    median = {
        way: {
            name: round(statistics.median(each[name] for each in rounds), 2) for name in rounds[0]
        }
        for way, rounds in found.items()
    }
    return {
        "measured": f"messages of {PAYLOAD} bytes through a classic queue of RabbitMQ",
        "messages": count,
        "cores_used": cores,
        **median,
        "sealed_of_direct": round(
            median["sealed"]["messages_per_second"] / median["direct"]["messages_per_second"], 2
        ),
    }


def _through(
    to: int, from_: int, password: str, count: int, proxies: list[int]
) -> dict[str, float]:
    with _consuming(from_, password) as consumer:
        publisher = Side(to, password)
        before = [machine.cpu_seconds(pid) for pid in proxies]
        started = time.perf_counter()
        thread = threading.Thread(target=publisher.publish, args=[count])
        thread.start()
        consumer.consume(count)
        seconds = time.perf_counter() - started
        thread.join()
        used = [machine.cpu_seconds(pid) - cpu for pid, cpu in zip(proxies, before, strict=True)]
        publisher = Side(to, password)
        one, trips = message(PAYLOAD, "bench"), []
        for _ in range(ROUND_TRIPS):
            started = time.perf_counter()
            publisher.sock.sendall(one)
            consumer.consume(1)
            trips.append(time.perf_counter() - started)
    half = len(used) // 2
    return {
        "messages_per_second": count / seconds,
        "round_trip_ms_p50": statistics.median(trips) * 1000,
        "sealing_us": sum(used[:half]) / count * 1e6,
        "opening_us": sum(used[half:]) / count * 1e6,
    }


@contextmanager
def _consuming(port: int, password: str) -> Iterator[Side]:
    side = Side(port, password)
    side.ask(commands.Queue.Declare(0, "bench"))
    side.ask(commands.Basic.Consume(0, "bench", "t", no_ack=True))
    yield side
    side.sock.close()
