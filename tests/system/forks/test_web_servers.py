"""Every way of sending works in the workers of a web server whose master has sent already.

gunicorn runs Python's fork hooks. By default uWSGI doesn't, so its master refuses each way that
needs a thread. Celery has its own test.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

import ciphermq
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.processes import free_port
from support.sql.databases import empty_database
from support.waiting import TIMEOUT, until

pytestmark = [pytest.mark.extended, pytest.mark.needs("amqp", "zmq")]

HERE = Path(__file__).parent
UWSGI = "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"
WITHOUT_THREADS = {"with_sqlite_outbox", "with_service_on_sqlite", "with_django"}
"""The ways that need no thread, because they only write to SQLite."""


def command(server: str, address: str) -> list[str]:
    if server == "gunicorn":
        options = f"--preload --workers 2 --bind {address} --pythonpath {HERE} web_application"
        return [sys.executable, "-m", "gunicorn", *options.split()]
    options = f"--master --processes 2 --die-on-term --need-app --http-socket {address}"
    options += f" --pythonpath {HERE} --module web_application"
    if server == "uwsgi-with-hooks":
        options += " --py-call-uwsgi-fork-hooks"
    return [sys.executable, "-c", UWSGI, *options.split()]


@contextmanager
def web_server(server: str, directory: Path, environment: dict[str, str]):
    """Run the application, and yield a function that requests a path. The end must be clean."""
    address, log = f"127.0.0.1:{free_port()}", directory / "log"
    with log.open("w") as output:
        process = subprocess.Popen(
            command(server, address),
            cwd=directory,
            env=os.environ | environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    def get(path: str) -> str:
        return httpx.get(f"http://{address}/{path}", timeout=TIMEOUT, trust_env=False).text

    def is_ready() -> bool:
        assert process.poll() is None
        with suppress(httpx.ConnectError):
            return bool(get(""))
        return False

    try:
        until(is_ready, "the web server")
        yield get
        process.terminate()
        assert process.wait(TIMEOUT) == 0
        # These are the servers' words for a worker that they had to kill, or that has crashed.
        for word in ("Traceback", "NO MERCY", "SIGKILL", "DAMN", "Segmentation"):
            assert word not in log.read_text()
    finally:
        print(log.read_text())
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextmanager
def zeromq_peer(broker: TemporaryBroker, received: list[str]):
    from ciphermq.zmq import TlsRouter, server_context

    def serve() -> None:
        with suppress(ciphermq.errors.UsageError):  # the socket has been closed
            while True:
                peer, data = router.recv()
                received.append(data.decode())
                router.send(peer, b"stored")

    home = Path(broker.environment("shop")["CIPHERMQ_HOME"])
    tls = server_context(
        certificate=next(home.rglob("server.crt")),
        key=next(home.rglob("server.key")),
        authority=broker.identity("shop") / "ca.crt",
    )
    with ThreadPoolExecutor(1) as thread, closing(TlsRouter(tls)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        thread.submit(serve)
        yield f"tcp://127.0.0.1:{port}"


@pytest.mark.parametrize("server", ["gunicorn", "uwsgi", "uwsgi-with-hooks"])
def test_two_workers_send_in_every_way_after_their_master(server, tmp_path):
    from ciphermq import amqp
    from ciphermq.amqp import format as amqp_format

    received: list[str] = []
    with (
        TemporaryBroker() as broker,
        empty_database() as database,
        zeromq_peer(broker, received) as router,
    ):
        shop, billing = broker.identity("shop"), broker.identity("billing")
        environment = broker.environment("shop") | {"DATABASE_URL": database.url, "ROUTER": router}
        environment["TIMEOUT"] = str(TIMEOUT)
        with web_server(server, tmp_path, environment) as get, ThreadPoolExecutor(2) as pool:
            ways = get("").split()
            refused = {path.stem: path.read_text() for path in tmp_path.glob("*.refused")}
            sent = [f"{way} master" for way in ways if way not in refused]
            for way in ways:
                sent += pool.map(get, [way, way])
        if server == "uwsgi":
            assert set(ways) - set(refused) == WITHOUT_THREADS
            assert all("lazy-apps = true" in error for error in refused.values())
            assert (tmp_path / "threads").read_text() == "1"
            assert "CRLs" not in (tmp_path / "log").read_text()  # a refusal is not an outage
        else:
            assert refused == {}
        assert [text for text in sent if "Traceback" in text] == []
        assert len(set(sent)) == 3 * len(ways) - len(refused)

        outboxes = [ciphermq.Outbox(path, identity=shop) for path in tmp_path.glob("*.db")]
        with broker.connect_sync("shop") as client:
            for outbox in (*outboxes, ciphermq.PostgresOutbox(database.url, identity=shop)):
                with closing(outbox):
                    client.drain(outbox)

        opener = amqp.AmqpOpener(billing, keys=broker.url, rules="orders", senders="shop")
        bodies = [path.read_bytes() for path in tmp_path.glob("*.sealed")]
        assert len({amqp_format.head_of(body) for body in bodies}) == 3 - bool(refused)
        received += [opener.open(body).body.decode() for body in bodies]

        with broker.connect_sync("billing") as client, client.receiver(timeout=TIMEOUT) as receiver:
            while len(received) < len(sent):
                message = receiver.next()
                received.append(message.text.strip('"'))
                message.ack()
    assert sorted(received) == sorted(sent)
