"""The client of RabbitMQ's management API: where the password goes, and how failures are told."""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from ciphermq.cluster.engine.monitoring import management
from ciphermq.cluster.engine.monitoring.policies import RabbitPolicy, read_hazards
from ciphermq.errors import ClusterError, ConfigError
from ciphermq.server.settings import EngineSection, ServerSettings, load_server_settings
from ciphermq.server.settings.connections import rabbitmq_warnings
from ciphermq.server.settings.ineffective import ineffective_settings
from support.security.certificates import Certificates

pytestmark = pytest.mark.extended

PASSWORD = "hunter2"
LOGIN = base64.b64encode(f"ciphermq:{PASSWORD}".encode())


def answer(body: bytes = b"[]", status: int = 200, header: str = "X: y") -> bytes:
    return f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


@asynccontextmanager
async def site(
    *answers: bytes, tls: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[str, list[bytes]]]:
    """A server's URL, and its requests. It repeats the last answer; an empty one never comes."""
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(answers[min(len(requests), len(answers)) - 1])
            await reader.read()
        except OSError, EOFError, asyncio.CancelledError:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls) as server:
        yield f"http{'s' if tls else ''}://127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


def api(*urls: str, **more: object) -> management.ManagementApi:
    section = EngineSection.model_validate({"management_urls": urls, "password": PASSWORD, **more})
    found = management.configured_api(section)
    assert found is not None
    return found


async def failure(client: management.ManagementApi) -> str:
    with pytest.raises(ClusterError) as raised:
        await client.read("policies", RabbitPolicy)
    assert PASSWORD not in str(raised.value)
    assert LOGIN.decode() not in str(raised.value)
    return str(raised.value)


async def test_the_password_goes_to_no_redirect_and_no_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with site(answer()) as (other, leaked):
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy"):
            monkeypatch.setenv(name, other)
        async with site(answer(status=307, header=f"Location: {other}/")) as (url, requests):
            assert "307" in await failure(api(url, vhost="a/b c"))
    assert not leaked
    (request,) = requests
    assert request.startswith(b"GET /api/policies/a%2Fb%20c HTTP")
    assert LOGIN in request


async def test_the_certificate_and_its_name_are_verified(tmp_path: Path) -> None:
    made = Certificates(tmp_path)
    made.issue("other-name")
    ca = made.authority.path / "ca.crt"
    for name, trusted, accepted in (
        ("server", ca, True),
        ("server", None, False),
        ("other-name", ca, False),
    ):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(made.path(name, "crt"), made.path(name, "key"))
        async with site(answer(), tls=tls) as (url, requests):
            client = api(url, ca_cert_path=trusted)
            if accepted:
                assert await client.read("policies", RabbitPolicy) == []
            else:
                assert "CERTIFICATE_VERIFY_FAILED" in await failure(client)
        assert bool(requests) is accepted


@pytest.mark.parametrize(
    "sent",
    [
        answer(b"<html>"),
        answer(b'{"error": "x"}'),
        answer(b'[{"name": "p"}]'),
        answer(b'[{"name": "\xff", "pattern": "", "definition": {}}]'),
        answer(b"[" + b" " * 2000 + b"]"),
        answer(LOGIN, 500),
        answer(status=404),
        b"AMQP\0\0\t\1" + LOGIN + b"\r\n\r\n",
    ],
    ids=["html", "object", "partial", "not-utf-8", "too-long", "echo", "404", "amqp"],
)
async def test_a_wrong_answer_is_never_taken_for_no_policies(
    sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(management, "_MAX_ANSWER", 1000)
    async with site(sent) as (url, _):
        assert url in await failure(api(url))


async def test_a_silent_node_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(management, "_TIMEOUT", 0.2)
    async with site(b"") as (url, _):
        assert url in await failure(api(url))


async def test_a_closed_port_and_a_port_without_tls_are_named() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        assert "nothing listens there" in await failure(api(url))

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65536)
        writer.write(answer(status=400))
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert "has no TLS" in await failure(api(url))


async def test_the_node_that_answers_is_asked_first_from_then_on() -> None:
    async with site(answer(status=503)) as (bad, failed), site(answer()) as (good, served):
        assert await read_hazards(api(bad, good)) == []
    assert (len(failed), len(served)) == (1, 2)


async def test_a_hazard_is_reported_although_the_queues_cannot_be_listed() -> None:
    policies = b'[{"name": "p", "pattern": "", "definition": {"expires": 1}}]'
    async with site(*[answer(policies), answer(), answer(status=500)] * 2) as (url, _):
        (found,) = await read_hazards(api(url))
        assert (found.key, found.in_force) == ("expires", ())
        before = [found._replace(in_force=("q",))]
        assert await read_hazards(api(url), before) == before


async def test_expires_stays_in_force_for_a_queue_that_it_has_deleted() -> None:
    policies = answer(b'[{"name": "p", "pattern": "q", "definition": {"expires": 1}}]')
    found = []
    for queues, in_force in (
        (b'[{"name": "q", "type": "quorum", "policy": "p"}]', ("q",)),
        (b"[]", ("q",)),
        (b'[{"name": "q", "type": "quorum"}]', ("q",)),
        (b'[{"name": "q", "type": "quorum", "policy": "other"}]', ()),
    ):
        async with site(policies, answer(), answer(queues), answer()) as (url, _):
            found = await read_hazards(api(url), found)
        assert [each.in_force for each in found] == [in_force]


# --- settings -----------------------------------------------------------------------------------


def load(tmp_path: Path, url: str, more: str = "") -> ServerSettings:
    (tmp_path / "config.toml").write_text(
        '[database]\nhost = "localhost"\n[engine]\nkind = "rabbitmq"\naddresses = ["localhost"]\n'
        f'password = "x"\nmanagement_urls = ["{url}"]\n{more}'
    )
    return load_server_settings(tmp_path / "config.toml")


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("https://mq:15671/", "https://mq:15671"),
        (" HTTPS://mq:15671/#/queues ", "https://mq:15671"),
        ("https://mq/rabbit/api/", "https://mq/rabbit"),
        ("http://[::1]:15672", "http://[::1]:15672"),
    ],
)
def test_a_url_may_be_copied_from_a_browser(tmp_path: Path, written: str, meant: str) -> None:
    assert load(tmp_path, written, "tls = true").engine.management_urls == (meant,)


@pytest.mark.parametrize(
    "url",
    [
        f"https://u:{PASSWORD}@mq",
        f"https://u:{PASSWORD}/x@mq",
        f"u:{PASSWORD}@mq",
        "mq:15671",
        "amqps://mq",
        "https://mq:port",
        "https://",
        "http://mq:15672",
    ],
)
def test_a_bad_url_is_refused_without_showing_a_password(tmp_path: Path, url: str) -> None:
    with pytest.raises(ConfigError, match="management_urls") as raised:
        load(tmp_path, url, "tls = true")
    assert PASSWORD not in str(raised.value)


def test_only_a_management_url_without_tls_gets_a_warning(tmp_path: Path) -> None:
    (warning,) = rabbitmq_warnings(load(tmp_path, "http://mq:15672"))
    assert "http://mq:15672" in warning
    settings = load(tmp_path, "https://mq:15671", 'ca_cert_path = "ca.crt"')
    assert not [*rabbitmq_warnings(settings), *ineffective_settings(settings, {})]
