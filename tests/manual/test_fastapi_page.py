"""The worker of the FastAPI guide ends with its server, and the server with its worker."""

from __future__ import annotations

import asyncio
import signal
from typing import Any

import pytest

from ciphermq.errors import InboxError
from ciphermq.testing import TemporaryBroker
from support.pages import DOCS


async def test_only_a_failed_worker_ends_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    code = (DOCS / "guides/fastapi.md").read_text().split("```")[1].removeprefix("python")
    page: dict[str, Any] = {}
    exec(code, page)
    events: asyncio.Queue[Any] = asyncio.Queue()
    monkeypatch.setattr(signal, "raise_signal", events.put_nowait)

    async def bill(message: Any) -> None:
        if message.text == "fail":
            raise InboxError("the database is gone")
        events.put_nowait(message.text)

    page["bill"] = bill
    async with TemporaryBroker() as broker:
        for name, value in broker.environment("billing").items():
            monkeypatch.setenv(name, value)
        await broker.connect("billing")
        sender = (await broker.connect("shop")).sender("billing")

        async def serve(text: str, expected: object) -> None:
            async with page["lifespan"](page["app"]):
                await sender.send(text)
                assert await events.get() == expected

        await serve("2 chairs", "2 chairs")
        assert events.empty()
        with pytest.raises(InboxError, match="is gone"):
            await serve("fail", signal.SIGTERM)
