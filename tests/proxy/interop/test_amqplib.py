"""Node's amqplib, unchanged, through the proxy and without it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from proxy.helpers.direct_and_proxied import Endpoint, Endpoints
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

HERE = Path(__file__).parent / "node"


def run(modules: Path, scenario: str, endpoint: Endpoint) -> Any:
    """What the client has seen."""
    words = ["node", str(HERE / "client.mjs"), scenario, endpoint.url]
    words += [endpoint.ca_file] if endpoint.ca_file else []
    ended = subprocess.run(
        words, cwd=modules, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


@pytest.mark.parametrize("endpoints", ["plain", "tls", "sealed"], indirect=True)
def test_a_conversation_is_the_same(modules: Path, endpoints: Endpoints) -> None:
    direct = run(modules, "converse", endpoints.direct)
    assert [message[2] for message in direct["messages"]] == [2, 2, 2]
    assert run(modules, "converse", endpoints.proxied) == direct


def test_a_refusal_of_a_vhost_is_the_same(modules: Path, endpoints: Endpoints) -> None:
    elsewhere = endpoints.otherwise(vhost="no such vhost")
    direct = run(modules, "refusal", elsewhere.direct)
    assert direct["message"] == "Expected ConnectionOpenOk; got <ConnectionClose channel:0>"
    assert run(modules, "refusal", elsewhere.proxied) == direct


def test_a_refused_login_comes_one_step_later(modules: Path, endpoints: Endpoints) -> None:
    """Which broker is asked depends on the vhost, so the proxy has tuned the connection before it
    can know. amqplib tells a Close in that step by its kind only."""
    elsewhere = endpoints.otherwise(password="wrong")
    direct = run(modules, "refusal", elsewhere.direct)
    proxied = run(modules, "refusal", elsewhere.proxied)
    assert "403 (ACCESS-REFUSED)" in direct["message"]
    assert proxied["message"] == "Expected ConnectionOpenOk; got <ConnectionClose channel:0>"


@pytest.mark.parametrize("endpoints", ["plain"], indirect=True)
def test_heartbeats_keep_an_idle_connection(modules: Path, endpoints: Endpoints) -> None:
    assert run(modules, "idle", endpoints.proxied) == {"heartbeat": 1, "usable": True}
