"""A Celery application with a schedule. `celery beat` sends the tasks, and a worker runs them."""

from celery import Celery
from celery.schedules import crontab

app = Celery("shop", broker="cmq://?identity=shop")
app.conf.task_acks_late = True
app.conf.beat_schedule = {
    "check the stock every second": {
        "task": "tasks.check_stock",
        "schedule": 1.0,
        "args": ["chairs"],
        # Tasks wait at the broker while no worker runs. A worker skips the expired ones.
        "options": {"expires": 60},
    },
    "close the books every night": {
        "task": "tasks.close_books",
        "schedule": crontab(hour=2, minute=30),
    },
}
# Without this setting, a worker would turn what a task prints into a line of its log.
app.conf.worker_redirect_stdouts = False


@app.task
def check_stock(item: str) -> None:
    print("checked the stock of", item, flush=True)


@app.task
def close_books() -> None:
    print("closed the books", flush=True)
