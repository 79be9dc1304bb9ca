"""Work of the cluster engine that outlives the request which started it."""

from __future__ import annotations

import asyncio
import gc

import pytest

from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.errors import Unavailable


@pytest.mark.parametrize("error", [Unavailable, ValueError])
async def test_abandoned_work_goes_on_and_only_a_bug_logs_a_traceback(
    error: type[Exception], caplog: pytest.LogCaptureFixture
) -> None:
    tasks, started, proceed = EngineTasks(), asyncio.Event(), asyncio.Event()

    async def work() -> None:
        started.set()
        await proceed.wait()
        raise error("the cause")

    request = asyncio.create_task(tasks.shield(work()))
    await started.wait()
    request.cancel()
    await asyncio.wait([request])
    proceed.set()
    await tasks.finish()
    gc.collect()
    (record,) = (each for each in caplog.records if "a request has failed" in each.getMessage())
    assert bool(record.exc_info) is (error is ValueError)
    assert "never retrieved" not in caplog.text
