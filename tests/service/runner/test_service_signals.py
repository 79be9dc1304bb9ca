"""A service that waits for its database can be ended, and so can its forked children."""

from __future__ import annotations

import asyncio
import signal
import socket
import time

import pytest

from ciphermq import Service
from ciphermq.errors import Unfinished
from service.helpers.service_processes import started
from support.queues.services import place
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

WEB = """
import ciphermq, fastapi
service = ciphermq.Service("billing", database="postgresql://billing@127.0.0.1:{port}/billing")
app = fastapi.FastAPI(lifespan=service.lifespan)
"""
UVICORN = "uvicorn app:app --uds web.socket"
GUNICORN = (
    "gunicorn app:app -k uvicorn_worker.UvicornWorker -b unix:web.socket --no-control-socket "
    "--timeout 0 --graceful-timeout 600"
)
WAITS = "waits for its database"

FORKING = """
import asyncio, os, signal, sys, time
import ciphermq
service = ciphermq.Service("billing", database="billing.db")

def end_of_child(number):
    if not (child := os.fork()):
        try:
            time.sleep(60)
        finally:
            os._exit(0)
    os.kill(child, number)  # at once: perhaps before the child has its handlers back
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

@service.handler(senders="shop", timeout=600)
def bill(order: dict, db):
    if not (child := os.fork()):
        os._exit(signal.getsignal(signal.SIGINT) is not signal.default_int_handler)
    assert os.waitpid(child, 0)[1] == 0
    print("ends:", {end_of_child(signal.SIGTERM) for _ in range(10)}, flush=True)

if __name__ == "__main__":
    asyncio.run(service.run())
"""


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["TERM", "INT"])
@pytest.mark.parametrize("command", [UVICORN, GUNICORN], ids=["uvicorn", "gunicorn"])
def test_a_signal_ends_a_web_server_that_waits(command, number, tmp_path, broker, free_port):
    with started(broker, tmp_path, WEB.format(port=free_port), command) as program:
        program.wait_for(WAITS)
        program.process.send_signal(number)
        program.process.wait(TIMEOUT)
        assert "startup complete" not in program.log
        assert "SIGKILL" not in program.log


@pytest.mark.long
def test_gunicorn_outlasts_a_reload_while_it_waits(tmp_path, broker, free_port):
    with started(broker, tmp_path, WEB.format(port=free_port), GUNICORN) as program:
        for workers in (1, 2, 3):
            program.wait_for(WAITS, workers)
            program.process.send_signal(signal.SIGHUP)
        assert "failed to boot" not in program.log


async def test_stop_ends_a_lifespan_whose_database_does_not_answer(broker):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        url = f"postgresql://billing@127.0.0.1:{silent.getsockname()[1]}/billing"
        service = Service("billing", database=url, identity=broker.identity("billing"))
        handlers = [signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT)]
        entering = asyncio.create_task(service.lifespan().__aenter__())
        connection, _ = await asyncio.get_running_loop().sock_accept(silent)
        with connection:
            service.stop()
            with pytest.raises(Unfinished):
                await entering
    assert handlers == [signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT)]


@pytest.mark.long
@pytest.mark.parametrize("command", ["ciphermq run app", "app"])
def test_forked_children_have_the_former_handlers(command, tmp_path, broker, shop):
    place(shop, 1)
    with started(broker, tmp_path, FORKING, command) as program:
        assert "ends: {-15}" in program.wait_for("ends:")
        program.process.terminate()
        assert program.process.wait() == 0


WAITING_JOB = """
import asyncio, os, time
import ciphermq
service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders="shop", timeout=600, transaction=False)
def mail(order: dict):
    print("the job has begun", flush=True)
    while not os.path.exists("finish"):
        time.sleep(0.01)
    print("the job has finished", flush=True)

if __name__ == "__main__":
    asyncio.run(service.run())
"""


@pytest.mark.long
@pytest.mark.parametrize("command", ["ciphermq run app", "app"])
def test_a_forwarded_signal_lets_the_running_job_finish(command, tmp_path, broker, shop):
    """A platform signals the worker, and so does the wrapper that has started the worker."""
    place(shop, 1)
    with started(broker, tmp_path, WAITING_JOB, command) as program:
        program.wait_for("the job has begun")
        for _ in range(3):
            program.process.terminate()
            time.sleep(0.02)
        (tmp_path / "finish").touch()
        assert program.process.wait(TIMEOUT) == 0
        assert "the job has finished" in program.log
