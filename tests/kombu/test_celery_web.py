"""A Django and a FastAPI application under gunicorn or uWSGI call tasks, and get the results."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from celery_apps import Application, application

from ciphermq.testing.processes import free_port
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PRELUDE = f"TIMEOUT = {TIMEOUT}"

DJANGO = """
import os
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path
from tasks import add

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    SECRET_KEY="test",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
add.delay(0, 0).get(timeout=TIMEOUT)  # with --preload, gunicorn forks a connected process


def view(request, number):
    connection.cursor().execute("SELECT 1")  # refused where an event loop seems to run
    return JsonResponse({"sum": add.delay(number, 1).get(timeout=TIMEOUT)})


urlpatterns = [path("add/<int:number>", view)]
application = get_wsgi_application()
"""

FASTAPI = """
from fastapi import FastAPI
from fastapi.concurrency import run_in_threadpool
from tasks import add

application = FastAPI()


@application.get("/add/{number}")
async def view(number: int):
    add.apply_async((0, 0), ignore_result=True)  # in the event loop, as many programs do
    return {"sum": await run_in_threadpool(lambda: add.delay(number, 1).get(timeout=TIMEOUT))}
"""

FORKED = """
import os, time
from ciphermq.errors import UsageError
from tasks import add, app

app.conf.result_backend_thread_safe = os.path.exists("thread-safe")
try:
    assert add.delay(0, 0).get(timeout=TIMEOUT) == 0  # in the master, unless the app is lazy
except UsageError as error:
    print("refused:", error, flush=True)


def application(environ, start_response):
    # Each process takes one of the requests, because none answers before all have one.
    open(f"has-request-{os.getppid()}-{os.getpid()}", "w").close()
    while sum(name.startswith(f"has-request-{os.getppid()}-") for name in os.listdir()) < 3:
        time.sleep(0.01)
    number = int(environ["PATH_INFO"][1:])
    results = [(add.s(number, 1) | add.s(1)).delay(), *(add.delay(number, n) for n in range(4))]
    start_response("200 OK", [])
    return [str([result.get(timeout=TIMEOUT) - number for result in results]).encode()]
"""

UWSGI = "import sys, pyuwsgi; pyuwsgi.run(sys.argv[1:])"


@pytest.fixture(scope="module")
def deployment(template: Deployment, tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return template.copy(tmp_path_factory.mktemp("shop") / "deployment")


@pytest.fixture(scope="module")
def broker(deployment: Deployment) -> Iterator[Broker]:
    """One broker, and one worker, for all web servers."""
    with background_broker(deployment) as broker:
        yield broker


@pytest.fixture(scope="module")
def shop(
    tmp_path_factory: pytest.TempPathFactory, deployment: Deployment, broker: Broker
) -> Iterator[Application]:
    url = f"{broker.url}/web?identity={deployment.identity('shop')}"
    with application(tmp_path_factory.mktemp("web"), url) as made:
        (made.directory / "with_django.py").write_text(PRELUDE + DJANGO)
        (made.directory / "with_fastapi.py").write_text(PRELUDE + FASTAPI)
        (made.directory / "forked.py").write_text(PRELUDE + FORKED)
        (made.directory / "run_uwsgi.py").write_text(UWSGI)
        made.worker("worker", "-P", "solo", "--without-mingle")
        yield made


@pytest.mark.parametrize(
    ("module", "options"),
    [
        ("with_django", "--preload --threads 4"),
        ("with_django", "--worker-class gevent"),
        ("with_fastapi", "--worker-class uvicorn_worker.UvicornWorker"),
    ],
)
def test_every_request_gets_its_result(
    shop: Application, broker: Broker, module: str, options: str
) -> None:
    address, sessions = f"127.0.0.1:{free_port()}", broker.server.context.sessions
    words = ["--bind", address, "--timeout", "0", *options.split(), f"{module}:application"]
    server = shop.start("web", "gunicorn", *words)
    shop.wait_for("web", "Listening at")

    def request(number: int) -> object:
        answer = http.get(f"http://{address}/add/{number}", headers={"Connection": "close"})
        assert answer.is_success, shop.log("web")
        return answer.json()["sum"]

    with httpx.Client(timeout=TIMEOUT, trust_env=False) as http, ThreadPoolExecutor(8) as pool:
        assert list(pool.map(request, range(24))) == list(range(1, 25))
    # Celery's worker, gunicorn's, and with --preload gunicorn itself.
    assert len(sessions) == 2 + ("--preload" in options)
    server.terminate()
    shop.check_clean_end("web", server)
    until(lambda: len(sessions) == 1)


ON_GUNICORN = "gunicorn --preload --workers 3 --timeout 0 --bind {} forked:application"
ON_UWSGI = "run_uwsgi --master --processes 3 --need-app --module forked --http-socket {}"


@pytest.mark.parametrize(
    ("command", "thread_safe"),
    [
        pytest.param(ON_GUNICORN, False, id="gunicorn-by-default"),
        pytest.param(ON_GUNICORN, True, id="gunicorn-thread-safe-backend"),
        pytest.param(ON_UWSGI, False, id="uwsgi-by-default"),
        pytest.param(ON_UWSGI, True, id="uwsgi-thread-safe-backend"),
        pytest.param(f"{ON_UWSGI} --lazy-apps", False, id="uwsgi-lazy-apps"),
    ],
)
def test_each_forked_process_gets_its_own_results_after_the_master_has_called_a_task(
    shop: Application, broker: Broker, command: str, thread_safe: bool
) -> None:
    (shop.directory / "thread-safe").unlink(missing_ok=True)
    if thread_safe:
        (shop.directory / "thread-safe").touch()
    address, sessions = f"127.0.0.1:{free_port()}", broker.server.context.sessions
    server = shop.start("web", *command.format(address).split())
    shop.wait_for("web", "Listening at" if "gunicorn" in command else "spawned uWSGI worker 3")

    def request(number: int) -> object:
        answer = httpx.get(f"http://{address}/{number}", timeout=TIMEOUT, trust_env=False)
        assert answer.is_success, shop.log("web")
        return answer.json()

    try:
        with ThreadPoolExecutor(3) as pool:
            assert list(pool.map(request, [100, 200, 300])) == [[2, 0, 1, 2, 3]] * 3
        assert ("lazy-apps = true" in shop.log("web")) == (command == ON_UWSGI)
        server.send_signal(signal.SIGINT if "uwsgi" in command else signal.SIGTERM)
        assert server.wait(TIMEOUT) == 0, shop.log("web")
    finally:
        if server.poll() is None:
            os.killpg(server.pid, signal.SIGKILL)
    until(lambda: len(sessions) == 1)
