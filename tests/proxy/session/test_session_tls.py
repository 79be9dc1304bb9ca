"""TLS on either side, client certificates, PROXY headers and IPv6, with scripted peers."""

from __future__ import annotations

import asyncio
import hashlib
import os
import socket
import ssl
import struct
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from ciphermq.errors import ConfigError, TlsFailed
from ciphermq.proxy import limits
from ciphermq.proxy.amqp import methods, properties
from ciphermq.proxy.model import (
    Backend,
    Certificate,
    Configuration,
    ExternalUser,
    ProxyTimeouts,
    TlsSettings,
)
from ciphermq.proxy.session.endpoint import Endpoint, UnsentBytes
from ciphermq.proxy.session.proxy_header import SIGNATURE, ClientAddress, write
from ciphermq.proxy.session.tls import TlsContexts
from proxy.helpers.sessions import (
    HEADER,
    OPEN,
    START_OK,
    TUNE_OK,
    Peer,
    Rig,
    frame,
    start_ok,
)
from support.security.certificates import Certificates
from support.waiting import TIMEOUT

ALL = HEADER + START_OK + TUNE_OK + OPEN
SOON = 0.2


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    made = Certificates(tmp_path_factory.mktemp("certificates"))
    made.issue("app")
    made.issue("other-server", server=True)
    return made


def settings(made: Certificates, **more: object) -> TlsSettings:
    return TlsSettings(
        chain_file=str(made.path("server", "crt")),
        key_file=str(made.path("server", "key")),
        ca_file=str(made.authority.path / "ca.crt"),
        **more,  # type: ignore[arg-type]
    )


def client_context(certificates: Certificates, name: str | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(certificates.authority.path / "ca.crt"))
    if name is not None:
        context.load_cert_chain(certificates.path(name, "crt"), certificates.path(name, "key"))
    return context


def server_context(certificates: Certificates) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.path("server", "crt"), certificates.path("server", "key"))
    return context


async def swallow(peer: Peer, size: int) -> str:
    digest = hashlib.sha256()
    async with asyncio.timeout(TIMEOUT):
        while size:
            data = await peer.reader.read(min(size, 1 << 20))
            assert data
            digest.update(data)
            size -= len(data)
    return digest.hexdigest()


async def client_opened(rig: Rig, client: Peer, broker: Peer) -> None:
    for number in (10, 30, 41):
        await client.method(number)


async def test_tls_on_both_sides_carries_everything(certificates: Certificates) -> None:
    """The test covers several records in one read, a full buffer, and a stalled reader on each
    side."""
    async with Rig(
        ingress=settings(certificates),
        egress=TlsSettings(ca_file=str(certificates.authority.path / "ca.crt"), verify=("peer",)),
    ) as rig:
        broker = await rig.broker(context=server_context(certificates))
        client = await rig.client(client_context(certificates))
        client.send(ALL)
        peer = await broker.accept()
        got = await peer.open()
        name = properties.text_field(
            properties.read_start_ok(got.payload).fields, b"amqpprox_client"
        )
        assert name.endswith(" TLS")
        await client_opened(rig, client, peer)
        (session,) = rig.sessions.values()
        assert session.describe()["tls"]
        large = frame(3, 1, os.urandom(131_064)) * 60
        digest = hashlib.sha256(large).hexdigest()
        client.send(large)
        peer.send(large)
        assert await asyncio.gather(swallow(peer, len(large)), swallow(client, len(large))) == [
            digest,
            digest,
        ]
        client.send(methods.close(200, "bye"))
        await peer.method(50)
        peer.send(methods.CLOSE_OK)
        await client.method(51)
        client.close()
        await rig.over()
        assert rig.endings == ["graceful"]


@pytest.mark.extended
@pytest.mark.parametrize("slow", ["client", "broker"])
async def test_a_slow_reader_under_tls_costs_one_buffer(
    certificates: Certificates, slow: str
) -> None:
    """OpenSSL requires that a write that it refused is retried with exactly the same data."""
    async with Rig(ingress=settings(certificates), egress=TlsSettings(verify=("none",))) as rig:
        broker = await rig.broker(context=server_context(certificates))
        client = await rig.client(client_context(certificates))
        client.send(ALL)
        peer: Peer = await broker.accept()
        await peer.open()  # type: ignore[attr-defined]
        await client_opened(rig, client, peer)
        reads, writes = (client, peer) if slow == "client" else (peer, client)
        reads.writer.transport.pause_reading()
        flood = frame(3, 1, os.urandom(100_000)) * 300
        writes.send(flood)
        (session,) = rig.sessions.values()
        await rig.until(lambda: session.unsent > 0)
        assert session.unsent <= limits.PROXY_BUFFER
        reads.writer.transport.resume_reading()
        assert await swallow(reads, len(flood)) == hashlib.sha256(flood).hexdigest()
        assert session.unsent == UnsentBytes.total == 0


async def test_a_clients_certificate_is_passed_on_by_name(certificates: Certificates) -> None:
    async with Rig(ingress=settings(certificates, verify=("peer",))) as rig:
        broker = await rig.broker()
        client = await rig.client(client_context(certificates, "app"))
        client.send(ALL)
        peer = await broker.accept()
        got = await peer.open()
        table = properties.read_start_ok(got.payload).fields
        assert properties.text_field(table, b"amqpprox_certificate") == "app"
        assert rig.admission.requests[0].certificate_name == "app"
        start = await client.method(10)
        assert start.raw == methods.start("PLAIN")  # the name is not mapped to a user
        (session,) = rig.sessions.values()
        assert session.describe()["certificateName"] == "app"


async def test_external_is_offered_only_to_whom_it_lets_in(certificates: Certificates) -> None:
    """py-amqp (and so Celery) chooses EXTERNAL whenever it is offered, and then sends no
    password."""
    users = {"app": ExternalUser("guest", "/nowhere")}
    async with Rig(ingress=settings(certificates, verify=("peer",))) as rig:
        rig.context.greeting.update(Configuration(external=users))
        for name, offered in (("app", ["PLAIN", "EXTERNAL"]), (None, ["PLAIN"])):
            client = await rig.client(client_context(certificates, *([name] if name else [])))
            client.send(HEADER)
            assert (await client.method(10)).raw == methods.start(*offered)
    async with Rig(ingress=settings(certificates)) as rig:
        client = await rig.client(client_context(certificates, "app"))
        client.send(HEADER)
        assert (await client.method(10)).raw == methods.start("PLAIN")


async def test_a_client_without_a_certificate_may_be_let_in_or_not(
    certificates: Certificates,
) -> None:
    async with Rig(ingress=settings(certificates, verify=("peer",))) as rig:
        broker = await rig.broker()
        client = await rig.client(client_context(certificates))
        client.send(ALL)
        await (await broker.accept()).open()
        assert rig.admission.requests[0].certificate_name is None
    strict = settings(certificates, verify=("peer", "fail_if_no_peer_cert"))
    async with Rig(ingress=strict) as rig:
        broker = await rig.broker()
        client = await rig.client(client_context(certificates))
        client.send(ALL)
        with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
            await client.reader.read()
        client.close()
        await rig.until(lambda: bool(rig.endings))
        assert rig.endings == ["failed"]
        assert broker.connections.empty()


async def test_a_certificate_of_another_ca_is_refused_with_the_alert(
    certificates: Certificates, tmp_path: Path
) -> None:
    other_ca = Certificates(tmp_path)
    other_ca.issue("app")
    async with Rig(ingress=settings(certificates, verify=("peer",))) as rig:
        context = client_context(certificates)
        context.load_cert_chain(other_ca.path("app", "crt"), other_ca.path("app", "key"))
        client = await rig.client(context)
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            await client.reader.read()
        client.close()
        await rig.until(lambda: bool(rig.endings))
        assert rig.endings == ["failed"]


@pytest.mark.parametrize("said", [b"", b"\x16\x03\x01\x02", HEADER])
async def test_a_malformed_tls_handshake_ends_the_session(
    certificates: Certificates, said: bytes
) -> None:
    brief = ProxyTimeouts(ingress_tls=SOON, close_ok=SOON)
    async with Rig(ingress=settings(certificates), timeouts=brief) as rig:
        client = await rig.client()
        client.send(said)
        await rig.until(lambda: rig.endings == ["failed"])
        assert HEADER not in await client.end()


async def test_a_reset_before_the_tls_handshake_ends_the_session(
    certificates: Certificates,
) -> None:
    async with Rig(ingress=settings(certificates), timeouts=ProxyTimeouts(ingress_tls=900)) as rig:
        client = socket.create_connection((rig.host, rig.port))
        client.sendall(b"not looked at any more")
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        await rig.until(lambda: rig.endings)
        assert not rig.sessions


async def test_a_connection_closed_within_its_tls_handshake_leaves_its_number_to_the_next(
    certificates: Certificates,
) -> None:
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    other, another = socket.socketpair()
    near.setblocking(False)
    end = Endpoint(near, loop)
    with far, other, another:
        shaking = loop.create_task(end.start_tls(server_context(certificates)))
        await asyncio.sleep(0)  # it waits for the client's first byte
        shaking.cancel()
        end.close()
        os.dup2(other.fileno(), end.fd)  # as the next accept would do, before the task goes on
        loop.add_reader(end.fd, lambda: None)
        await asyncio.gather(shaking, return_exceptions=True)
        assert loop.remove_reader(end.fd)
        os.close(end.fd)


async def test_tls_that_is_not_set_up_is_said_in_the_log_and_ends_the_client(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Rig(ingress=TlsSettings()) as rig:
        client = await rig.client()
        assert await client.end() == b""
        client.close()
        await rig.until(lambda: rig.endings == ["failed"])
    assert "set TLS INGRESS CERT_CHAIN_FILE" in caplog.text


async def test_the_certificate_is_chosen_by_the_name_asked_for(certificates: Certificates) -> None:
    chosen = Certificate(
        server_name="*.example.org",
        chain_file=str(certificates.path("other-server", "crt")),
        key_file=str(certificates.path("other-server", "key")),
    )
    async with Rig(ingress=settings(certificates, certificates=(chosen,))) as rig:
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        shown = {}
        for name in ("mq.example.org", "MQ.EXAMPLE.ORG", "localhost", "a.b.example.org"):
            reader, writer = await asyncio.open_connection(
                rig.host, rig.port, ssl=context, server_hostname=name
            )
            shown[name] = writer.get_extra_info("ssl_object").getpeercert(True)
            writer.transport.abort()
            del reader
        other = ssl.PEM_cert_to_DER_cert(certificates.path("other-server", "crt").read_text())
        default = ssl.PEM_cert_to_DER_cert(certificates.path("server", "crt").read_text())
        assert shown == {
            "mq.example.org": other,
            "MQ.EXAMPLE.ORG": other,
            "localhost": default,
            "a.b.example.org": default,
        }


async def test_a_backend_whose_certificate_is_wrong_is_passed_over(
    certificates: Certificates, tmp_path: Path
) -> None:
    other_ca = Certificates(tmp_path)
    egress = TlsSettings(ca_file=str(certificates.authority.path / "ca.crt"))
    async with Rig(egress=egress) as rig:
        await rig.broker(name="untrusted", context=server_context(other_ca))
        good = await rig.broker(name="good", context=server_context(certificates))
        client = await rig.client()
        client.send(ALL)
        await (await good.accept()).open()
        await client_opened(rig, client, client)
        ((name, error),) = rig.admission.failures
        assert name == "untrusted"
        assert isinstance(error, TlsFailed)
        assert "CERTIFICATE_VERIFY_FAILED" in str(error)
        assert "CA_CERT_FILE" in str(error)


@pytest.mark.parametrize("verify", [(), ("peer",), ("none", "peer"), ("none",)])
def test_only_verify_mode_none_leaves_a_backend_unchecked(verify: tuple) -> None:
    context = TlsContexts(Configuration(egress=TlsSettings(verify=verify))).for_brokers
    is_checked = verify != ("none",)
    assert context.check_hostname == (context.verify_mode == ssl.CERT_REQUIRED) == is_checked


async def test_a_backend_that_never_answers_our_tls_is_passed_over(
    certificates: Certificates,
) -> None:
    async with Rig(timeouts=ProxyTimeouts(egress_tls=SOON)) as rig:
        await rig.broker(name="plain")
        rig.admission.backends = [
            Backend(name="plain", datacenter="", host="127.0.0.1", port=one.port, tls=True)
            for one in rig.admission.backends
        ]
        good = await rig.broker(name="good")
        client = await rig.client()
        client.send(ALL)
        await (await good.accept()).open()
        assert [name for name, _ in rig.admission.failures] == ["plain"]
        assert "TLS handshake within 0.2 s" in str(rig.admission.failures[0][1])


# --- contexts -----------------------------------------------------------------------------------


def test_missing_files_are_named() -> None:
    with pytest.raises(ConfigError, match="set TLS INGRESS CERT_CHAIN_FILE"):
        _ = TlsContexts(Configuration()).for_clients
    gone = TlsSettings(chain_file="/nowhere/server.crt", key_file="/nowhere/server.key")
    with pytest.raises(ConfigError, match=r"can't use /nowhere/server\.crt with /nowhere"):
        _ = TlsContexts(Configuration(ingress=gone)).for_clients
    nowhere = TlsSettings(verify=("peer",), ca_file="/nowhere/ca.pem")
    with pytest.raises(ConfigError, match=r"/nowhere/ca\.pem: No such file"):
        _ = TlsContexts(Configuration(egress=nowhere)).for_brokers
    with pytest.raises(ConfigError, match="nonsense"):
        _ = TlsContexts(Configuration(egress=TlsSettings(ciphers="nonsense"))).for_brokers


def test_an_encrypted_key_is_no_question_on_the_terminal(
    certificates: Certificates, tmp_path: Path
) -> None:
    key = certificates.encrypted("server", b"secret", tmp_path / "locked.key")
    locked = TlsSettings(chain_file=str(certificates.path("server", "crt")), key_file=str(key))
    with pytest.raises(ConfigError, match=r"locked\.key.*encrypted"):
        _ = TlsContexts(Configuration(ingress=locked)).for_clients


def test_ciphers_are_set(certificates: Certificates) -> None:
    only = settings(certificates, ciphers="ECDHE-ECDSA-AES256-GCM-SHA384")
    context = TlsContexts(Configuration(ingress=only)).for_clients
    names = {one["name"] for one in context.get_ciphers()}
    assert "ECDHE-ECDSA-AES256-GCM-SHA384" in names
    assert not any("CHACHA20" in name and not name.startswith("TLS_") for name in names)


# --- PROXY headers and IPv6 ---------------------------------------------------------------------


@pytest.mark.parametrize("version", [1, 2])
async def test_a_proxy_header_says_who_the_client_is(version: int) -> None:
    source = ClientAddress("192.0.2.7", 50_000, "198.51.100.1", 5672)
    async with Rig(proxy_header=True) as rig:
        broker = await rig.broker(proxy_protocol=version)
        client = await rig.client()
        client.send(write(version, source), ALL)
        peer = await broker.accept()
        own = client.writer.get_extra_info("peername")
        header = write(version, ClientAddress("192.0.2.7", 50_000, own[0], own[1]))
        assert await peer.exactly(len(header)) == header
        table = properties.read_start_ok((await peer.open()).payload).fields
        assert properties.text_field(table, b"amqpprox_client") == "192.0.2.7:50000"
        (opening,) = rig.admission.requests
        assert (opening.client, opening.client_port) == ("192.0.2.7", 50_000)


async def test_tls_works_after_a_proxy_header_that_came_in_chunks(
    certificates: Certificates,
) -> None:
    """The proxy must not read past the header, or TLS would miss those bytes."""
    async with Rig(proxy_header=True, ingress=settings(certificates)) as rig:
        broker = await rig.broker()
        reader, writer = await asyncio.open_connection(rig.host, rig.port)
        header = write(2, ClientAddress("2001:db8::7", 1234, "2001:db8::1", 5671))
        for at in range(0, len(header), 7):
            writer.write(header[at : at + 7])
            await writer.drain()
            await asyncio.sleep(0.002)
        await writer.start_tls(client_context(certificates), server_hostname="localhost")
        client = Peer(reader, writer)
        client.send(ALL)
        table = properties.read_start_ok((await (await broker.accept()).open()).payload).fields
        assert properties.text_field(table, b"amqpprox_client") == "2001:db8::7:1234 TLS"
        await client_opened(rig, client, client)
        writer.transport.abort()


@pytest.mark.parametrize("said", [ALL, b"PROXY TCP4 nonsense\r\n", SIGNATURE + b"\xff\xff\0\0"])
async def test_a_client_without_its_proxy_header_is_not_let_in(said: bytes) -> None:
    async with Rig(proxy_header=True) as rig:
        client = await rig.client()
        client.send(said)
        await client.end()
        client.close()
        await rig.until(lambda: rig.endings == ["failed"])
        assert rig.admission.requests == []


async def test_a_proxy_header_that_never_comes_is_not_waited_for() -> None:
    async with Rig(
        proxy_header=True, timeouts=ProxyTimeouts(ingress_tls=SOON, close_ok=SOON)
    ) as rig:
        client = await rig.client()
        client.send(b"PROXY TCP4 192.0.2.7 ")
        await client.end()
        await rig.until(lambda: rig.endings == ["failed"])


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize("version", [0, 1, 2])
async def test_ipv6_works_on_both_sides(version: int) -> None:
    async with Rig(host="::1") as rig:
        broker = await rig.broker(host="::1", proxy_protocol=version)
        client = await rig.client()
        client.send(HEADER, start_ok(), TUNE_OK, OPEN)
        peer = await broker.accept()
        if version:
            own, its = (client.writer.get_extra_info(name) for name in ("sockname", "peername"))
            header = write(version, ClientAddress(own[0], own[1], its[0], its[1]))
            assert await peer.exactly(len(header)) == header
        await peer.open()
        await client_opened(rig, client, peer)
        (session,) = rig.sessions.values()
        assert str(session.describe()["ingressRemote"]).startswith("[::1]:")
        assert session.describe()["egressRemote"] == f"[::1]:{broker.port}"


def test_the_former_pair_is_shown_until_the_new_one_fits(certificates: Certificates) -> None:
    certificates.issue("other")
    before = settings(certificates)
    half = replace(before, chain_file=str(certificates.path("other", "crt")))
    whole = replace(half, key_file=str(certificates.path("other", "key")))
    old = TlsContexts(Configuration(ingress=before))
    between = TlsContexts(Configuration(ingress=half), old)
    assert between.for_clients is old.for_clients
    assert TlsContexts(Configuration(ingress=whole), between).for_clients is not old.for_clients
    # A proxy without TLS clients may be reloaded again and again for years.
    for _ in range(2 * sys.getrecursionlimit()):
        between = TlsContexts(Configuration(ingress=half), between)
    assert between.for_clients is old.for_clients
    # The old context is not reused if it checks clients less strictly than is now required.
    stricter = replace(half, verify=("peer",))
    with pytest.raises(ConfigError, match="is not the key of"):
        _ = TlsContexts(Configuration(ingress=stricter), old).for_clients
