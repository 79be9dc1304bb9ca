"""What a client is told, and a server logs, when TLS is refused. All with real TLS."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from ciphermq.errors import (
    AccessRefused,
    CertificateError,
    ConnectFailed,
    HostUnknown,
    IdentityError,
    PassphraseError,
    ProtocolNotOffered,
    TlsFailed,
    UsageError,
)
from ciphermq.protocol.cmq2.codec import encode
from ciphermq.protocol.cmq2.frames import Hello
from ciphermq.transport import tls
from ciphermq.transport.address import parse_url
from ciphermq.transport.options import LinkOptions
from support.security.certificates import DAY_MS, Certificates
from support.waiting import TIMEOUT, scaled

Refusals = Callable[[], list[str]]


@pytest.fixture(scope="session")
def other_ca(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """Another CA, and its clients."""
    return Certificates(tmp_path_factory.mktemp("other_ca"))


REFUSALS = ("connection refused", "TLS handshake failed")


@pytest.mark.parametrize("hide", [b"", b"\x01"], ids=["in the open", "hidden from our own reader"])
def test_a_certificate_in_the_crl_file_is_refused(
    certificates: Certificates, other_ca: Certificates, tmp_path: Path, hide: bytes
) -> None:
    """Otherwise a foreign CA with its own CRL, hidden from our parser, would be trusted."""
    begin = b"-----BEGIN X509 CRL-----"
    theirs = other_ca.authority.path
    lists = tmp_path / "crl.pem"
    text = (theirs / "ca.crt").read_bytes() + (theirs / "crl.pem").read_bytes()
    ours = (certificates.authority.path / "crl.pem").read_bytes()
    lists.write_bytes(ours + text.replace(begin, begin + hide))
    with pytest.raises(IdentityError, match=r"crl\.pem.*certificate"):
        certificates.server(revocations=lists)
    with pytest.raises(IdentityError, match=r"crl\.pem.*certificate"):
        certificates.client("alice", revocations=lists)


async def client_error(server, context: ssl.SSLContext, **changes) -> str:
    with pytest.raises(TlsFailed) as caught:
        await server.dial(context=context, **changes)
    text = str(caught.value)
    assert f"127.0.0.1:{server.port}" in text or "localhost" in text
    return text


async def logged(refusals: Refusals, *words: str) -> str:
    """The one line that has all these words, and the peer's address."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            for line in refusals():
                if line.startswith(REFUSALS) and all(
                    word in line for word in ("127.0.0.1:", *words)
                ):
                    return line
            await asyncio.sleep(0.01)


async def test_a_client_of_another_ca_is_refused(server, certificates, other_ca, refusals) -> None:
    context = other_ca.client(
        "mallory",
        authority=certificates.authority.path / "ca.crt",
        revocations=certificates.authority.path / "crl.pem",
    )
    assert "trust" in await client_error(server, context)
    await logged(refusals, "client's", "not issued")


async def test_a_server_of_another_ca_is_refused(server, other_ca, refusals) -> None:
    text = await client_error(server, other_ca.client("mallory"))
    assert re.search("server's.*not issued", text)
    await logged(refusals, "client", "trust")


async def test_an_expired_client_certificate_is_refused(server, certificates, refusals) -> None:
    context = certificates.client("old", days=(-300, -2))
    assert re.search("this side's.*expired", await client_error(server, context))
    await logged(refusals, "client's", "expired")


async def test_a_client_certificate_that_is_not_valid_yet_is_refused(
    server, certificates, refusals
) -> None:
    context = certificates.client("young", days=(2, 300))
    said = await client_error(server, context)
    assert "not valid yet" in said
    assert "another name" not in said  # which a server doesn't check
    await logged(refusals, "client's", "not valid yet", "clock")


async def test_a_revoked_client_certificate_is_refused(start, certificates, refusals) -> None:
    context = certificates.client("lost")
    certificates.revoke_last()
    server = start()
    assert "revoked" in await client_error(server, context)
    await logged(refusals, "client's", "revoked")


async def test_a_server_with_an_expired_crl_refuses_clients(start, tmp_path, refusals) -> None:
    certificates = Certificates(tmp_path)
    client = certificates.client("alice")
    certificates.renew_crl(at_ms=int(time.time() * 1000) - 60 * DAY_MS)
    server = start(context=certificates.server())
    text = await client_error(server, client)
    assert "CRL" in text
    await logged(refusals, "CRL", "expired")


async def test_a_client_without_a_certificate_is_refused(server, certificates, refusals) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols([tls.ALPN])
    context.load_verify_locations(certificates.authority.path / "ca.crt")
    assert "demands" in await client_error(server, context)
    await logged(refusals, "no certificate")


async def test_a_servers_certificate_does_not_authenticate_a_client(
    server, certificates, refusals
) -> None:
    context = certificates.client("server")
    assert "refuses" in await client_error(server, context)
    await logged(refusals, "not made for")


async def test_a_server_certificate_for_another_name_is_refused(
    server, certificates, refusals
) -> None:
    text = await client_error(server, certificates.client("alice"), server_name="broker.example")
    assert "another name" in text
    assert "broker.example" in text
    await logged(refusals, "refuses", "another name")


async def test_an_expired_server_certificate_is_refused(start, certificates) -> None:
    certificates.issue("stale", server=True, days=(-300, -2))
    server = start(context=certificates.server("stale"))
    text = await client_error(server, certificates.client("alice"))
    assert re.search("server's.*expired", text)


async def test_a_revoked_server_certificate_is_refused(start, certificates, refusals) -> None:
    certificates.issue("stolen", server=True)
    certificates.revoke_last()
    server = start(context=certificates.server("stolen"))
    text = await client_error(server, certificates.client("alice"))
    assert re.search("server's.*revoked", text)


async def test_a_client_does_not_pass_for_the_server(start, certificates, refusals) -> None:
    certificates.client("mallory")
    server = start(context=certificates.server("mallory"))
    text = await client_error(server, certificates.client("alice"))
    assert "not made for" in text


async def test_a_server_that_only_speaks_tls_1_2_is_refused(start, certificates, refusals) -> None:
    context = certificates.server()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    text = await client_error(start(context=context), certificates.client("alice"))
    assert "TLS 1.3" in text


async def test_no_session_is_resumed(server, certificates) -> None:
    """A resumed session would skip the certificate check, and so miss a later revocation."""
    context = certificates.client("alice")

    def connect(session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool | None]:
        with (
            socket.create_connection(("127.0.0.1", server.port), timeout=scaled(10)) as plain,
            context.wrap_socket(plain, server_hostname="localhost", session=session) as secure,
        ):
            secure.sendall(b"".join(encode(Hello())))
            assert secure.recv(4096)  # tickets come before the first answer
            return secure.session, secure.session_reused

    session, reused = await asyncio.to_thread(connect, None)
    assert session is not None
    assert (session.has_ticket, reused) == (False, False)
    _, reused = await asyncio.to_thread(connect, session)
    assert not reused


async def test_a_client_that_only_speaks_tls_1_2_is_refused(server, certificates, refusals) -> None:
    context = certificates.client("alice")
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert "TLS 1.3" in await client_error(server, context)
    await logged(refusals, "TLS 1.3")


@pytest.mark.parametrize("protocols", [[], ["http/1.1", "h2"]])
async def test_a_client_without_our_protocol_is_refused(
    server, certificates, refusals, protocols
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(certificates.authority.path / "ca.crt")
    certificates.client("alice")
    context.load_cert_chain(certificates.path("alice", "crt"), certificates.path("alice", "key"))
    if protocols:
        context.set_alpn_protocols(protocols)
    with pytest.raises(ProtocolNotOffered, match="cmq/2"):
        await server.dial(context=context)
    await logged(refusals, "alice", "cmq/2")


async def test_a_server_without_our_protocol_is_refused(start, certificates) -> None:
    context = certificates.server()
    context.set_alpn_protocols(["http/1.1"])
    server = start(context=context)
    with pytest.raises(ProtocolNotOffered, match="cmq/2"):
        await server.dial()


@pytest.mark.parametrize("sent", [b"", b"GET /health HTTP/1.1\r\n\r\n"])
async def test_a_port_probe_is_no_error(server, caplog, sent: bytes) -> None:
    """A load balancer probes the port every few seconds."""
    caplog.set_level("DEBUG", "ciphermq")
    for _ in range(3):
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(sent)
        writer.close()
    async with asyncio.timeout(scaled(10)):
        while server.listener.counters["probes"] < 3:
            await asyncio.sleep(0.01)
    assert {record.levelname for record in caplog.records} == {"DEBUG"}


@pytest.mark.parametrize("sent", [b"\x00" * 64, b"hello, is it you?"])
async def test_a_peer_that_speaks_plain_tcp_is_refused(server, refusals, sent: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(sent)
    async with asyncio.timeout(scaled(10)):
        await reader.read()
    writer.close()
    await logged(refusals, "plain TCP")


async def test_a_server_that_speaks_plain_tcp_is_refused(server, certificates) -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail.example ESMTP\r\n")
        await reader.read()
        writer.close()

    plain = await asyncio.start_server(talk, "127.0.0.1", 0)
    port = plain.sockets[0].getsockname()[1]
    with pytest.raises(TlsFailed, match="plain TCP"):
        await server.dial(url=f"cmq://127.0.0.1:{port}")
    plain.close()
    await plain.wait_closed()


async def test_a_peer_that_leaves_during_the_handshake_is_logged(server, refusals) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"\x16\x03\x01")  # begins a handshake; a silent peer would be a health check
    writer.close()
    await writer.wait_closed()
    # The server's operator can't read the client's log, so the message must not point there.
    assert "log" not in (await logged(refusals, "ended")).partition("ended")[2]


async def test_a_server_that_leaves_during_the_handshake_raises_tls_failed(server) -> None:
    async def leave(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.close()

    leaving = await asyncio.start_server(leave, "127.0.0.1", 0)
    port = leaving.sockets[0].getsockname()[1]
    with pytest.raises(TlsFailed, match=r"ended.*log"):
        await server.dial(url=f"cmq://127.0.0.1:{port}")
    leaving.close()
    await leaving.wait_closed()


async def test_a_silent_peer_times_out(start, refusals) -> None:
    server = start(options=LinkOptions(handshake_timeout=0.1))
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    async with asyncio.timeout(scaled(10)):
        assert await reader.read() == b""
    writer.close()
    await logged(refusals, "0.1 s")
    assert server.listener.connections == 0


async def test_a_silent_server_times_out(server, certificates) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        with pytest.raises(TlsFailed, match=r"0\.1 s"):
            await server.dial(
                url=f"cmq://127.0.0.1:{port}", options=LinkOptions(handshake_timeout=0.1)
            )


@pytest.mark.parametrize("url", ["cmq://127.0.0.1:{}", " cmq://127.0.0.1:{} "])
async def test_a_closed_port_raises_connect_failed(server, free_port: int, url: str) -> None:
    with pytest.raises(ConnectFailed, match=f"listens.*127.0.0.1:{free_port}"):
        await server.dial(url=url.format(free_port))


@pytest.mark.extended
@pytest.mark.usefixtures("no_name_server")
async def test_one_of_several_servers_is_enough(server, free_port: int) -> None:
    for scheme in ["", " cmq://"] * 6:  # in a random order
        urls = f"cmq://127.0.0.1:{free_port},{scheme}127.0.0.1:{server.port}, nowhere.invalid"
        await server.dial(url=urls)
    with pytest.raises(UsageError):
        await server.dial(url=f"cmq://127.0.0.1:{server.port},,")


@pytest.mark.extended
@pytest.mark.usefixtures("no_name_server")
async def test_an_unknown_host_does_not_hide_a_server_that_is_down(server, free_port: int) -> None:
    too_long = ".".join(["nowhere" * 8] * 6)
    for _ in range(12):  # in a random order
        with pytest.raises(ConnectFailed, match="nothing listens"):
            await server.dial(url=f"cmq://127.0.0.1:{free_port},{too_long}")


@pytest.mark.usefixtures("no_name_server")
async def test_an_unresolvable_host_is_named(server) -> None:
    with pytest.raises(ConnectFailed, match=r"'nowhere\.invalid'"):
        await server.dial(url="cmq://nowhere.invalid:7443")
    # Longer than a name can be: no name server is asked, so none can be silent.
    with pytest.raises(HostUnknown):
        await server.dial(url=f"cmq://{'.'.join(['nowhere' * 8] * 6)}")


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("http://host", r"cmq:// \(TCP"),
        ("host:7443", r"cmq:// \(TCP"),
        ("cmq://", "missing"),
        ("cmq://host:port", "port"),
        ("cmq://two..dots", "label"),
        ("cmq://host:99999", "Port"),
        ("cmq://user@host", "cmq://host:port"),
        ("cmq://host/queue", "cmq://host:port"),
    ],
)
def test_a_malformed_url_is_quoted_in_a_usage_error(url: str, said: str) -> None:
    with pytest.raises(UsageError, match=said) as caught:
        parse_url(url)
    assert repr(url) in str(caught.value)


async def test_a_certificate_that_names_no_client_is_refused(
    server, certificates, refusals
) -> None:
    certificates.issue_nameless("odd")
    with pytest.raises(AccessRefused, match="CN"):
        await server.dial("odd")
    await logged(refusals, "CN")


# --- files --------------------------------------------------------------------------------------


def test_a_missing_file_is_named(certificates: Certificates, tmp_path: Path) -> None:
    certificates.client("alice")
    for what in ("certificate", "key", "authority", "revocations"):
        with pytest.raises(IdentityError, match=str(tmp_path / "gone")):
            certificates.client("alice", **{what: tmp_path / "gone"})


def test_a_malformed_file_is_named(certificates: Certificates, tmp_path: Path) -> None:
    certificates.client("alice")
    (tmp_path / "junk").write_text("junk")
    for what in ("certificate", "key", "authority", "revocations"):
        with pytest.raises(IdentityError, match=str(tmp_path / "junk")):
            certificates.client("alice", **{what: tmp_path / "junk"})


def test_a_certificate_that_vanishes_after_openssl_has_read_it_is_named(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates.server()
    load_chain = ssl.SSLContext.load_cert_chain

    def load_and_delete(context, certificate, *arguments, **options):
        load_chain(context, certificate, *arguments, **options)
        Path(certificate).unlink()

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", load_and_delete)
    with pytest.raises(IdentityError, match=r"server\.crt"):
        certificates.server()


def test_a_key_of_another_certificate_is_refused(certificates: Certificates) -> None:
    certificates.client("alice")
    certificates.client("bob")
    with pytest.raises(CertificateError, match=r"bob\.key.*alice\.crt"):
        certificates.client("alice", key=certificates.path("bob", "key"))


def test_an_encrypted_key_needs_the_right_passphrase(
    certificates: Certificates, tmp_path: Path
) -> None:
    certificates.client("alice")
    key = certificates.encrypted("alice", b"right", tmp_path / "alice.key")
    with pytest.raises(PassphraseError, match="no passphrase"):
        certificates.client("alice", key=key)
    with pytest.raises(PassphraseError, match="wrong"):
        certificates.client("alice", key=key, passphrase="wrong")
    certificates.client("alice", key=key, passphrase="right")
