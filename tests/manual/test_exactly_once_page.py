"""The program and the settings on the page about exactly once do what it says."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from support.broker import running_broker
from support.deployment import make_deployment
from support.outboxes import Worker
from support.pages import DOCS, blocks

PAGE = DOCS / "guides/exactly-once.md"


async def test_the_shop_gets_its_proof(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    deployment = make_deployment(tmp_path / "deployment", ["shop", "billing"])
    (program,) = blocks(PAGE, "python", "Send with receipts")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
    async with (
        running_broker(deployment) as broker,
        ciphermq.connect(broker.url, identity="billing") as billing,
    ):
        await billing.register_key()
        with ciphermq.Inbox("billing.db") as inbox:
            async with Worker(billing, inbox) as worker:
                shop = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-c", program),
                    env={**os.environ, "CIPHERMQ_URL": broker.url},
                    stdout=asyncio.subprocess.PIPE,
                )
                assert (await shop.communicate())[0] == b"done says billing\n"
    assert worker.payloads == [b"tea"]

    names: dict[str, Any] = {"ciphermq": ciphermq}
    exec(blocks(PAGE, "python", "Sending again")[0], names)
    names["outbox"].close()
    assert names["policy"] == ciphermq.Receipts()
