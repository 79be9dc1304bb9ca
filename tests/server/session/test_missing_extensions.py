"""Without an extension the server works, and whatever needs the extension says so."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from ciphermq._common import extensions
from ciphermq.errors import BadRequest, NotInstalled
from ciphermq.protocol.cmq2.frames import Hello, Ping, Trace
from ciphermq.transport.dialler import dial
from support.queues.deployment import Deployment
from support.queues.server_rig import Rig


@pytest.fixture
def no_extensions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extensions, "registrations", dict)


@pytest.mark.usefixtures("no_extensions")
@pytest.mark.parametrize(
    ("options", "setting", "extension"),
    [
        ({"one_x": {"enabled": True}}, "[one_x] enabled", "ciphermq.v1"),
        ({"zmq": True}, "server.zmq_address", "ciphermq.zmq"),
    ],
    ids=["v1", "zmq"],
)
async def test_a_server_whose_settings_need_a_missing_extension_refuses_to_start(
    start: Callable[..., Any], options: dict[str, Any], setting: str, extension: str
) -> None:
    with pytest.raises(NotInstalled) as caught:
        await start(**options)
    assert caught.value.name == extension
    assert setting in str(caught.value)


@pytest.mark.usefixtures("no_extensions")
async def test_a_zeromq_url_is_refused(deployment: Deployment, free_port: int) -> None:
    context = deployment.load("alice").ssl_context()
    url = f"zmq+tls://127.0.0.1:{free_port}"
    with pytest.raises(NotInstalled) as caught:
        await dial(url, context, hello=Hello(), on_frame=print, on_lost=print)
    assert caught.value.name == "ciphermq.zmq"


@pytest.mark.usefixtures("no_extensions")
async def test_1x_requests_are_refused_and_the_connection_stays(start: Callable[..., Any]) -> None:
    rig: Rig = await start()
    alice = await rig.client()
    assert await alice.send(b'{"message_id": "m"}') == "bad-request"
    with pytest.raises(BadRequest, match=r"ciphermq\.v1"):
        await alice.ask(Trace, batch_id=b"", message_id="m")
    assert await alice.ask(Ping) is None


@pytest.mark.long
def test_importing_the_server_imports_no_extension() -> None:
    code = "import sys, ciphermq.server.server, ciphermq.transport.dialler; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not {"zmq", "ciphermq.zmq", "ciphermq.v1", "ciphermq.cluster"} & set(done.stdout.split())
