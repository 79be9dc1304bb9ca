"""Recognises and sends follow-ups: the tasks that Celery sends because another task has run.

A task's follow-ups are the next step of its chain, its callbacks and errbacks, its chord's body,
its retry and its replacement. Celery sends them through the same calls that an application uses.
But no application code is there to commit them or to handle their errors.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal

from celery import signature

Kind = Literal["successor", "errback", "chord body"]

CHORD_PART: Final = "celery.accumulate"
"""The name of Celery's built-in task that just returns its argument. We use it to pass a
`TransactionalTask`'s result to the task's chord after the commit.
"""

_CHORD_UNLOCK: Final = "celery.chord_unlock"
_LINKS: Final = ("chain", "chord", "link", "link_error")
"""The task options whose values are Celery signatures."""


def kind_of(running: Any, name: str, options: Mapping[str, Any]) -> Kind | None:
    """Return which kind of follow-up the task `name` is for the task `running`, or None.

    `name` is being sent with `options` while `running` runs. It is a follow-up if Celery sends it
    on behalf of `running`, for example as a chain's next step. It is no follow-up if the
    application itself has called it, in the running task's body or in a hook.
    """
    if running is None or running.request.is_eager:
        return None
    request, task_id = running.request, options.get("task_id")
    replaces = (options.get("replaced_task_nesting") or 0) > (request.replaced_task_nesting or 0)
    if replaces or task_id == request.id or running.name == _CHORD_UNLOCK:
        return "successor"
    next_step = (request.chain or [])[-1:]  # Celery stores a chain in reverse order
    successors = [next_step, request.callbacks]
    if name == _CHORD_UNLOCK and any(successors):
        return "successor"
    sources: dict[Kind, object] = {
        "chord body": request.chord,
        "successor": successors,
        "errback": request.errbacks,
    }
    for kind, source in sources.items():
        for each in _members(source):
            # A matching name is not enough, because the application could call the same task
            # itself. When Celery sends a follow-up, it either uses the task id that it assigned in
            # advance, or passes the id of the workflow's first task (`root_id`).
            if each["task"] == name and (
                options.get("root_id") or (task_id and task_id == each["options"].get("task_id"))
            ):
                return kind
    return None


def linked(options: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the Celery signature of every task that may run after a task sent with `options`."""
    waiting, seen = [options], set()
    while waiting:
        following = waiting.pop()
        for each in _members([following.get(name) for name in _LINKS]):
            if id(each) not in seen:  # all members of a chord refer to one body
                seen.add(id(each))
                waiting.append(each["options"])
                yield each


def _members(canvas: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the signatures in `canvas`, including the members of its chains, groups and chords."""
    if not isinstance(canvas, Mapping):
        for each in () if canvas is None or isinstance(canvas, str) else canvas:
            yield from _members(each)
        return
    yield canvas
    if canvas.get("subtask_type"):
        yield from _members([canvas["kwargs"].get(name) for name in ("tasks", "header", "body")])


def send_successors(task: Any, result: object) -> None:
    """Send the running task's callbacks and next chain step, and pass `result` to its chord.

    Celery would do this only after the task has returned, which is too late for the task's
    transaction.
    """
    app, request = task.app, task.request
    options = {"parent_id": request.id, "root_id": request.root_id or request.id}
    if app.conf.task_inherit_parent_priority:
        options["priority"] = request.delivery_info.get("priority")
    for callback in request.callbacks or ():
        signature(callback, app=app).apply_async((result,), **options)
    if request.chain:
        *rest, step = request.chain
        signature(step, app=app).apply_async((result,), chain=rest, **options)
    if request.chord:
        # The result backend counts a chord's finished members, but can't take part in our
        # transaction. So we send a built-in task that only passes on the result. It takes this
        # task's place in the chord, as after `Task.replace`.
        options = task.signature_from_request().options
        options |= dict.fromkeys(("chain", "link", "link_error", "expires", "shadow"))
        options |= {"ignore_result": False, "serializer": task.serializer}
        app.tasks[CHORD_PART].apply_async((result,), {"index": 0}, **options)


def forget_successors(request: Any) -> None:
    """Clear the request's callbacks, chain and chord, which `send_successors` has already sent.

    Otherwise Celery would send them again.
    """
    request.callbacks = request.chain = request.chord = None
