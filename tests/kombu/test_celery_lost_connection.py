"""Real workers lose their connection, and the broker requeues the tasks that they hold.

Each test runs a worker of every pool side by side. A worker and its queue have the pool's name.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from celery import Celery
from celery_apps import JOBS, Application, application
from kombu_connections import Connect, wait_until

from support.queues.broker import Broker

pytestmark = pytest.mark.extended

POOLS = ["prefork", "threads", "gevent", "eventlet", "solo"]


@pytest.fixture
def shop(tmp_path: Path, connect: Connect) -> Iterator[Application]:
    with application(tmp_path, connect().hostname) as made:
        yield made


@pytest.fixture
def app(shop: Application) -> Iterator[Celery]:
    with Celery(broker=shop.url, set_as_current=False) as app:
        yield app
        app.pool.force_close_all()


def configure(shop: Application, *settings: str) -> None:
    lines = "".join(f"app.conf.{setting}\n" for setting in settings)
    (shop.directory / "tasks.py").write_text(JOBS + lines)


def one_at_a_time(names: Iterable[str]) -> dict[str, list[str]]:
    return {
        name: ["-P", name.partition("-")[0], "-Q", name, "-c", "1", "--without-mingle"]
        for name in names
    }


def wait_for_queues(broker: Broker, shop: Application, unacked: dict[str, int]) -> None:
    """Wait until no message is ready in these queues, and each has so many unacked ones."""
    wait_until(
        lambda: all(broker.queue(name) == (0, count) for name, count in unacked.items()),
        lambda: f"{[broker.queue(name) for name in unacked]}\n{shop.logs()}",
    )


def consumers(broker: Broker, queue: str) -> int:
    return broker.engine.queue(queue).consumers


def test_a_prefetched_task_that_has_gone_to_another_worker_is_not_started(
    shop: Application, app: Celery, broker: Broker
) -> None:
    configure(
        shop, "worker_prefetch_multiplier = 500", "worker_pool_putlocks = 'buffered' not in WORKER"
    )
    # The first worker has to skip more tasks in a row than Python allows nested calls for.
    prefetched = dict.fromkeys([*POOLS, "prefork-buffered"], 3) | {"prefork": 400}
    for queue in prefetched:
        app.send_task("tasks.job", [f"{queue}-running", "go-{worker}"], queue=queue)
    workers = shop.workers(one_at_a_time(prefetched))
    wait_until(lambda: len(shop.runs()) == len(workers), shop.logs)
    # Celery sends acks from its loop, which a task blocks in the `solo` pool. So that pool's
    # running task is unacked, and is the only one that may start twice. In Celery 5.5, a second
    # task blocks a green pool's loop too, so we send it only after the first task's ack.
    wait_for_queues(broker, shop, dict.fromkeys(prefetched, 0) | {"solo": 1})
    for queue, count in prefetched.items():
        for number in range(count):
            app.send_task("tasks.job", [f"{queue}-{number}"], queue=queue)
    wait_for_queues(broker, shop, prefetched | {"solo": prefetched["solo"] + 1})

    # The workers are stopped, so that the other worker is sure to reach the broker first.
    for worker in workers.values():
        worker.send_signal(signal.SIGSTOP)
    broker.run(broker.restart())
    (shop.directory / "go-other").touch()
    other = shop.worker("other", "-P", "solo", "-Q", ",".join(workers), "--without-mingle")
    wait_for_queues(broker, shop, dict.fromkeys(workers, 0))
    other.terminate()
    shop.check_clean_end("other", other)
    for worker in workers.values():
        worker.send_signal(signal.SIGCONT)
    wait_until(lambda: all(consumers(broker, queue) for queue in workers), shop.logs)

    for queue in workers:
        (shop.directory / f"go-{queue}").touch()
        app.send_task("tasks.job", [f"{queue}-last"], queue=queue)
    wait_until(lambda: {(f"{name}-last", name) for name in workers} <= {*shop.runs()}, shop.logs)
    starts = Counter(name for name, _ in shop.runs())
    assert [name for name, count in starts.items() if count > 1] == ["solo-running"]
    assert len(starts) == sum(prefetched.values()) + 2 * len(workers)
    assert "Traceback" not in shop.logs()


def test_a_solo_worker_acks_a_finished_task_before_it_starts_the_next(
    shop: Application, app: Celery, broker: Broker
) -> None:
    configure(shop)
    for name in ("first", "second"):
        app.send_task("tasks.job", [name, f"end-{name}"], queue="solo")
    shop.workers(one_at_a_time(["solo"]))
    wait_until(shop.runs, shop.logs)
    wait_for_queues(broker, shop, {"solo": 2})
    (shop.directory / "end-first").touch()
    wait_until(lambda: ("second", "solo") in shop.runs(), shop.logs)
    wait_for_queues(broker, shop, {"solo": 1})


@pytest.mark.parametrize("cancels", [False, True], ids=["by-default", "cancelling"])
def test_a_lone_worker_starts_a_running_task_again_only_if_it_has_cancelled_it(
    shop: Application, app: Celery, broker: Broker, cancels: bool
) -> None:
    setting = f"worker_cancel_long_running_tasks_on_connection_loss = {cancels}"
    configure(shop, "task_acks_late = True", setting)
    tasks = dict.fromkeys(POOLS, 3)
    names = [f"{pool}-{number}" for pool in POOLS for number in range(tasks[pool])]
    for name in names:
        app.send_task("tasks.job", [name, "go"], queue=name.partition("-")[0])
    shop.workers(one_at_a_time(POOLS))
    wait_until(lambda: len(shop.runs()) == len(POOLS), shop.logs)
    wait_for_queues(broker, shop, tasks)

    broker.run(broker.stop())
    # Two pools can't end a task. The others must not need the broker to cancel one.
    cancelled = [pool for pool in POOLS if cancels and pool not in ("threads", "solo")]
    for pool in cancelled:
        shop.wait_for(pool, "a running task is cancelled")
    broker.run(broker.start())
    wait_for_queues(broker, shop, tasks)
    wait_until(lambda: len(shop.runs()) >= len(POOLS) + len(cancelled), shop.logs)

    (shop.directory / "go").touch()
    wait_for_queues(broker, shop, dict.fromkeys(POOLS, 0))
    assert sorted(name for name, _ in shop.runs("end")) == sorted(names)
    started_again = [f"{pool}-0" for pool in cancelled]
    assert sorted(name for name, _ in shop.runs()) == sorted(names + started_again)
