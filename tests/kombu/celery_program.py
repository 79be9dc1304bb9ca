"""A Celery application whose worker also calls a task for each line of its standard input.

A line is ``RECEIVER TEXT``. The program answers it with a line in the file `answers`, and notes
each task that it has run in the file `handled`.
"""

import os
import sys
import threading
from pathlib import Path

from celery import Celery
from celery.signals import worker_ready

NAME = os.environ["CLIENT_NAME"]
URL = "cmq:///shop?senders=shop,billing,eve&timeout=10"

app = Celery("shop", broker=URL)
app.conf.update(task_acks_late=True, task_default_queue=NAME)


def append(file: str, line: str) -> None:
    with Path(file).open("a") as lines:
        lines.write(f"{line}\n")


@app.task(name="note")
def note(text: str) -> None:
    append("handled", text)


def call_tasks() -> None:
    connections = {}
    for line in sys.__stdin__:
        to, text = line.strip().split(maxsplit=1)
        if to not in connections:
            connections[to] = app.connection_for_write(f"{URL}&to={to}")
        try:
            note.apply_async([text], queue=to, connection=connections[to])
        except Exception as error:  # noqa: BLE001 - the test decides what the error means
            append("answers", repr(error))
        else:
            append("answers", "sent")


@worker_ready.connect
def begin_calling(**_: object) -> None:
    threading.Thread(target=call_tasks, daemon=True).start()
