"""librabbitmq's command line tools (Debian's amqp-tools), unchanged."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from proxy.helpers.direct_and_proxied import Endpoint, Endpoints
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def installed() -> None:
    if shutil.which("amqp-publish") is None:
        why = "amqp-tools are not installed (on Debian: apt install amqp-tools)"
        if os.environ.get("CI") == "true":
            pytest.fail(why)
        pytest.skip(why)


def command(endpoint: Endpoint, name: str, *words: str) -> list[str]:
    """How one of the tools is called."""
    tls = ["--ssl", "--cacert", endpoint.ca_file] if endpoint.ca_file else []
    return [f"amqp-{name}", "--url", endpoint.url, *tls, *words]


def tool(endpoint: Endpoint, name: str, *words: str, given: bytes = b"") -> tuple[int, bytes, str]:
    """Exit code, output and error of one of the tools."""
    call = command(endpoint, name, *words)
    ended = subprocess.run(call, input=given, capture_output=True, timeout=TIMEOUT, check=False)
    return ended.returncode, ended.stdout, ended.stderr.decode()


def converse(endpoint: Endpoint) -> list[tuple[int, bytes, str]]:
    queue = "tools"
    large = os.urandom(1) * 20_000_000
    said = [
        tool(endpoint, "declare-queue", "-q", queue, "-d"),
        tool(endpoint, "publish", "-r", queue, "-p", "-b", ""),
        tool(endpoint, "publish", "-r", queue, "-C", "text/plain", "-H", "a: b", given=b"tiny"),
        tool(endpoint, "get", "-q", queue),
        tool(endpoint, "consume", "-q", queue, "-c", "1", "cat"),
        tool(endpoint, "publish", "-r", queue, given=large),
    ]
    code, body, error = tool(endpoint, "get", "-q", queue)
    assert body == large
    return [
        *said,
        (code, b"", error),
        tool(endpoint, "get", "-q", queue),
        tool(endpoint, "get", "-q", "missing"),
        tool(endpoint, "delete-queue", "-q", queue),
    ]


@pytest.mark.parametrize("endpoints", ["plain", "tls", "sealed"], indirect=True)
def test_a_conversation_is_the_same(endpoints: Endpoints) -> None:
    direct = converse(endpoints.direct)
    assert [code for code, _, _ in direct] == [0, 0, 0, 0, 0, 0, 0, 2, 1, 0]
    assert direct[4][1] == b"tiny"
    assert converse(endpoints.proxied) == direct


@pytest.mark.parametrize(
    "wrong",
    [{"password": "wrong"}, {"vhost": "no such vhost"}],
    ids=["password", "vhost"],
)
def test_a_refusal_is_the_same(endpoints: Endpoints, wrong: dict[str, str]) -> None:
    elsewhere = endpoints.otherwise(**wrong)
    direct = tool(elsewhere.direct, "get", "-q", "any")
    assert direct[0] != 0
    assert tool(elsewhere.proxied, "get", "-q", "any") == direct
