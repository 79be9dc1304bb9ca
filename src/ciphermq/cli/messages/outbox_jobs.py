"""Prints a service's running and paused jobs for ``ciphermq outbox``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from ciphermq.cli.common.output import print_table
from ciphermq.client.outbox import jobs, outcomes
from ciphermq.client.outbox.base import OutboxBase, store_of
from ciphermq.client.outbox.jobs import JobStatus, JobSummary, Obstacle
from ciphermq.crypto.pki import dates

_NOT_OWN: Final = (
    "is handled here, but is not in this Outbox. Only a job that a service has sent to itself, "
    "with receipts, can be {}"
)
WHY_NOT_RETRIED: Final = {
    Obstacle.RUNNING: "is running now, or its worker has just died. It is retried if it fails",
    Obstacle.FIRST_ATTEMPT: "is not paused: it waits in its queue, or its first attempt is running",
    Obstacle.HAS_KEY: "waits inside its worker, because its handler has a `key`. To run it now, "
    "restart that worker",
    Obstacle.DELAYED: "was sent with a delay, which can't be shortened. Cancel it, and send "
    "another",
    Obstacle.CANCELLED: "was cancelled, and can't be retried. Send a new job",
    Obstacle.OTHER_RECEIVER: "was sent to another service or a group. If it is paused there, this "
    "command can't end the pause",
    Obstacle.NOT_IN_OUTBOX: _NOT_OWN.format("run early"),
}
WHY_NOT_STOPPED: Final = {
    Obstacle.RUNNING: "is running, and its call can't be interrupted. If the call succeeds, the "
    "job is done. Otherwise it is not retried",
    Obstacle.FIRST_ATTEMPT: "may still get its first attempt, or that call is running and can't be "
    "interrupted. If the call succeeds, the job is done. Otherwise it is not retried",
    Obstacle.HAS_KEY: "won't run again. But its handler has a `key`, so that key's later jobs wait "
    "until the pause ends, or until you restart the worker",
    Obstacle.OTHER_RECEIVER: "was sent to another service or a group, which doesn't learn of the "
    "cancellation, and still handles and retries it",
    Obstacle.FOLLOWER: "has been sent only as a copy, together with an earlier message of its "
    "ordering key. The receiver may still handle that copy, but never retries it. To find out "
    "whether the message has taken effect, look at the receiver's data",
    Obstacle.NOT_IN_OUTBOX: _NOT_OWN.format("stopped"),
}


def explanations(
    outbox: OutboxBase, message_ids: list[str] | None, texts: Mapping[Obstacle, str], to: str | None
) -> list[str]:
    """Return a line for each message on which a command won't have its full effect."""
    if not message_ids:
        return []
    store = store_of(outbox)
    found = store.read(jobs.obstacles(outcomes.by_row(message_ids), store.now_ms(), to))
    return [f"{each} {texts[obstacle]}" for each, obstacle in found.items() if obstacle in texts]


def count_paused(outbox: OutboxBase, to: str | None) -> int:
    """Count the paused jobs that the service has sent to itself, unless `to` is another client."""
    store = store_of(outbox)
    service = store.read(jobs.OwnJobs.find()).sender
    if not service or to not in (None, service):
        return 0
    found = store.read(jobs.read_jobs(store.now_ms())) or ()
    return sum(job.due_ms is not None and job.sender == service for job in found)


def count_cancelled(outbox: OutboxBase, until_ms: int) -> int:
    """Count the service's own jobs among the failed messages that were cancelled by `until_ms`."""
    store = store_of(outbox)
    return store.read(store.read(jobs.OwnJobs.find()).count_cancelled(until_ms))


def print_jobs(summary: JobSummary | None) -> None:
    """Print the summary, unless there are no jobs."""
    if summary is not None and summary.first:
        print(
            f"jobs of this service: {summary.running:,} running, {summary.paused:,} paused "
            "(a first attempt in a transaction is not counted)"
        )
        print_table(("id", "from", "queue", "attempts", "next attempt"), map(_row, summary.first))


def _row(job: JobStatus) -> tuple[Any, ...]:
    due = "running" if job.due_ms is None else dates.to_text(job.due_ms)
    return job.message_id, job.sender, job.queue, job.attempts, due
