"""The manual's table of failures, with two real workers that take turns at a failing task."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery, group
from celery_apps import JOBS, Application, application
from kombu_connections import Connect, wait_until

from kombu import Exchange, Queue
from support.queues.broker import Broker

pytestmark = pytest.mark.extended

FAILING = """
import signal
from celery import chord
from celery.backends.filesystem import FilesystemBackend
from celery.exceptions import Reject
from kombu import Exchange, Queue
from ciphermq.kombu import late_acks

late_acks.FOLLOW_UP_PAUSE = 0.05
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_lost_wait=0.1)
app.conf.task_queues = [
    Queue("celery"),
    Queue("few", queue_arguments={"x-delivery-limit": 1}),
    Queue("later", Exchange("later"), "later"),
]
RESULTS = f"file://{os.getcwd()}/results"
app.backend_cls = f"tasks:Counting+{RESULTS}"


class Counting(FilesystemBackend):
    # As with Redis, the worker of a chord's last member sends the body. Ours has one member.
    implements_incr = True

    def incr(self, key):
        self.set(key, b"1")
        return 1


@app.task
def starts_chord(member, body):
    chord([app.signature(member)], app.signature(body)).delay()


@app.task
def dies(name):
    note("start", name)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def rejects(name):
    note("start", name)
    raise Reject(requeue=True)


class Unwritable(FilesystemBackend):
    def set(self, key, value):
        if b"task-meta" in key and not os.path.exists("repaired"):
            raise OSError("the results can't be written")
        super().set(key, value)


@app.task(backend=Unwritable(app=app, url=RESULTS))
def unstored(name):
    note("start", name)
"""

NO_QUEUE = {"exchange": "later", "routing_key": "later", "declare": [], "retry": False}
"""Options with which a send fails while no queue is bound to the exchange."""


@pytest.fixture
def shop(tmp_path: Path, connect: Connect) -> Iterator[Application]:
    with application(tmp_path, connect().hostname) as made:
        (tmp_path / "results").mkdir()
        (tmp_path / "tasks.py").write_text(JOBS + FAILING)
        made.workers(dict.fromkeys("ab", ("-c", "3", "--without-mingle")))
        yield made


@pytest.fixture
def app(shop: Application) -> Iterator[Celery]:
    backend = f"file://{shop.directory}/results"
    with Celery(broker=shop.url, backend=backend, set_as_current=False) as app:
        app.conf.task_queues = [Queue("celery"), Queue("few", no_declare=True)]
        yield app
        app.pool.force_close_all()


def test_each_failure_has_its_outcome_with_two_workers(
    shop: Application, app: Celery, broker: Broker
) -> None:
    def task(kind: str, name: str):
        return app.signature(f"tasks.{kind}", [name], immutable=True)

    def blocked(name: str):
        return task("job", name).set(**NO_QUEUE)

    def starts() -> Counter[str]:
        return Counter(name for name, _ in shop.runs())

    # Workers refuse a route that they haven't declared. So they declare the binding, and the test
    # removes it for a while.
    later = Queue("later", Exchange("later"), "later")
    with app.connection() as connection:
        later(connection).unbind_from(later.exchange, "later")

    task("dies", "killed").apply_async(queue="few")
    task("rejects", "rejected").apply_async(queue="few")
    (task("job", "chained") | blocked("next-step")).delay()
    (task("job", "before-group") | group(task("job", "sent"), blocked("unsent"))).delay()
    app.send_task("tasks.starts_chord", [task("job", "member"), blocked("body")])
    task("unstored", "plain").delay()
    task("unstored", "with-errback").apply_async(link_error=task("job", "errback"))

    wait_until(lambda: starts()["chained"] > 1 and starts()["with-errback"] > 1, shop.logs)
    wait_until(lambda: broker.queue("dead.few") == (2, 0), shop.logs)
    waiting = "a task waits to send its follow-up"
    wait_until(lambda: (shop.log("a") + shop.log("b")).count(waiting) >= 2, shop.logs)
    (shop.directory / "repaired").touch()
    with app.connection() as connection:
        later(connection).declare()
    wait_until(lambda: {"next-step", "unsent", "body"} <= starts().keys(), shop.logs)
    wait_until(lambda: broker.queue("celery") == broker.queue("later") == (0, 0), shop.logs)

    found = starts()
    assert found["killed"] == found["rejected"] == 2
    once = ["next-step", "before-group", "sent", "unsent", "member", "body", "plain"]
    assert [found[name] for name in once] == [1] * len(once), found
    assert {worker for _, worker in shop.runs()} == {"a", "b"}
