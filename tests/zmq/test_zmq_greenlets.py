"""Blocking sockets in a process that gevent or eventlet has patched."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq import deployment
from ciphermq._common.clock import now_ms
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

PROGRAM = """
import threading
from ciphermq.zmq import TlsReq, TlsRouter, client_context, server_context

tls = server_context(
    certificate="server/server.crt",
    key="server/server.key",
    authority="server/ca.crt",
    revocations="server/crl.pem",
)
client = client_context(identity="admin")
with TlsRouter(tls) as router, TlsReq(client, server_name="localhost") as request:
    router.bind("tcp://127.0.0.1:*")
    echo = threading.Thread(target=lambda: router.send_multipart(*router.recv_multipart()))
    echo.start()
    request.connect(router.socket.last_endpoint.decode())
    request.send(b"hello")
    print(request.recv_multipart())
    echo.join()
"""


@pytest.mark.parametrize(
    "patch",
    ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"],
    ids=["gevent", "eventlet"],
)
def test_one_greenlet_answers_another(patch: str, tmp_path: Path) -> None:
    home = tmp_path / "home"
    deployment.make(home, now_ms=now_ms(), passphrase=None, hosts=["localhost"], port=7443)
    command = [sys.executable, "-c", patch + PROGRAM]
    done = subprocess.run(command, cwd=home, capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.returncode, done.stdout) == (0, "[b'hello']\n"), done.stderr
