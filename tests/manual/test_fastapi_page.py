"""The web server of the FastAPI guide takes an order without a broker, and gets its invoice."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from ciphermq.testing import TemporaryBroker
from support.user.pages import programs

pytestmark = pytest.mark.extended

(SHOP,) = programs("services/fastapi", heading="Run a service inside FastAPI")


def load(program: str) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile(program, "guide", "exec", dont_inherit=True), names)
    return names


async def test_an_order_gets_its_invoice(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    shop, billing = load(SHOP), load(programs("start/tutorial")[0])
    app, service = shop["app"], shop["service"]
    async with TemporaryBroker() as broker:
        for name, value in broker.environment("shop").items():
            monkeypatch.setenv(name, value)
        broker.run(billing["service"], database=tmp_path / "billing.db")
        broker.stop()
        async with (
            app.router.lifespan_context(app),
            httpx.AsyncClient(transport=httpx.ASGITransport(app)) as web,
        ):
            assert (await web.post("http://localhost/orders?item=tea")).json() == 1
            broker.start()
            await asyncio.to_thread(broker.wait_until_idle, service)
            with service.transaction() as db:
                assert db.execute("SELECT * FROM invoices").fetchall() == [("invoice 1 for tea",)]


@pytest.mark.filterwarnings("ignore:Using `httpx` with")  # Starlette prefers its successor
def test_the_guides_test_passes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (test,) = programs("services/fastapi", heading="Test it")
    for name, program in {"shop": SHOP, "billing": programs("start/tutorial")[0]}.items():
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(**load(program)))
    with TemporaryBroker() as broker:
        load(test)["test_an_order_gets_its_invoice"](broker, tmp_path)
