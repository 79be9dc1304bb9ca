"""TLS through memory: what gets across, what is counted, what is said when it fails."""

from __future__ import annotations

import random
import ssl
import struct
from collections.abc import Iterable

import pytest

from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.tls_errors import explain
from ciphermq.transport.tls_pump import CHUNK, RECORD, TlsPump
from support.security.certificates import Certificates


def pumps(client: ssl.SSLContext, server: ssl.SSLContext) -> tuple[TlsPump, TlsPump]:
    return TlsPump(client, server_name="localhost"), TlsPump(server)


def exchange(one: TlsPump, other: TlsPump, *, cut: int = 10**6) -> list[str]:
    """Run both handshakes; each side's first error, by reason."""
    errors: dict[TlsPump, str] = {}
    for _ in range(4):
        for here, there in ((one, other), (other, one)):
            try:
                if here.established:
                    here.fill(memoryview(bytearray(10)))
                else:
                    here.handshake()
            except ssl.SSLError as error:
                errors.setdefault(here, str(error.reason))
            data = here.outgoing()
            for at in range(0, len(data), cut):
                there.receive(data[at : at + cut])
    return list(errors.values())


@pytest.fixture
def pair(certificates: Certificates) -> tuple[TlsPump, TlsPump]:
    client, server = pumps(certificates.client("alice"), certificates.server())
    assert exchange(client, server) == []
    return client, server


def drain(pump: TlsPump, sizes: Iterable[int] = (100_000,)) -> bytes:
    found = b""
    for size in [*sizes, 10**6]:
        target = memoryview(bytearray(size))
        found += target[: pump.fill(target)]
    return found


def extension(hello: bytes, wanted: int, *, server: bool = False) -> bytes:
    """One extension of a ClientHello or ServerHello (RFC 8446, 4.1)."""
    at = 5 + 4 + 2 + 32  # headers of record and message, version, random
    at += 1 + hello[at]  # session id
    if server:
        at += 2 + 1  # cipher suite, compression
    else:
        at += 2 + int.from_bytes(hello[at : at + 2])  # cipher suites
        at += 1 + hello[at]  # compressions
    at += 2
    while at < len(hello):
        kind, size = struct.unpack_from(">HH", hello, at)
        at += 4 + size
        if kind == wanted:
            return hello[at - size : at]
    raise AssertionError(f"no extension {wanted}")


def test_a_released_pump_keeps_no_bytes_but_knows_its_peer(pair: tuple[TlsPump, TlsPump]) -> None:
    client, server = pair
    client.write(b"unread")
    server.receive(client.outgoing())
    server.write(b"unsent")
    known = server.peer_certificate, server.version, server.protocol
    assert all(known)

    server.release()
    server.end()
    assert server.outgoing() == b""
    assert server._incoming.pending == 0
    with pytest.raises(ssl.SSLError):
        drain(server)
    with pytest.raises(ssl.SSLError):
        server.write(b"too late")
    assert (server.peer_certificate, server.version, server.protocol) == known


def test_the_key_exchange_is_the_best_that_openssl_knows(certificates: Certificates) -> None:
    # From OpenSSL 3.5 on that is X25519MLKEM768, unless the system prefers another.
    supported_groups, key_share = 10, 51
    plain = TlsPump(ssl.create_default_context(), server_name="localhost")
    plain.handshake()
    client, server = pumps(certificates.client("alice"), certificates.server())
    client.handshake()
    offer = client.outgoing()
    groups = extension(offer, supported_groups)
    assert groups == extension(plain.outgoing(), supported_groups)
    server.receive(offer)
    server.handshake()
    assert extension(server.outgoing(), key_share, server=True)[:2] == groups[2:4]


def test_a_handshake_gives_both_sides_the_protocol_and_the_peers_certificate(
    pair: tuple[TlsPump, TlsPump], certificates: Certificates
) -> None:
    client, server = pair
    assert client.established
    assert server.established
    assert (client.protocol, server.protocol) == ("cmq/2", "cmq/2")
    assert server.peer_certificate
    assert client.peer_certificate
    assert server.peer_certificate != client.peer_certificate


def test_bytes_get_across_in_any_cut(pair: tuple[TlsPump, TlsPump]) -> None:
    client, server = pair
    data = bytes(range(256)) * 400
    client.write(data)
    cipher = client.outgoing()
    assert data[:64] not in cipher
    found = b""
    for at in range(0, len(cipher), 7001):
        server.receive(cipher[at : at + 7001])
        found += drain(server, [1, 2, 3])
    assert found == data


def test_records_are_counted(pair: tuple[TlsPump, TlsPump]) -> None:
    client, server = pair
    for size in (1, RECORD, RECORD + 1, 0, 5 * RECORD):
        client.write(bytes(size))
    assert client.records_out == 1 + 1 + 2 + 0 + 5
    server.receive(client.outgoing())
    drain(server)
    assert server.records_in >= client.records_out


def test_a_graceful_close_ends_only_one_direction(pair: tuple[TlsPump, TlsPump]) -> None:
    client, server = pair
    client.write(b"last words")
    client.end()
    server.receive(client.outgoing())
    assert drain(server) == b"last words"
    assert server.ended
    server.write(b"and mine")
    client.receive(server.outgoing())
    assert drain(client) == b"and mine"


def test_what_comes_before_damage_counts_and_the_damage_is_not_forgotten(
    pair: tuple[TlsPump, TlsPump],
) -> None:
    client, server = pair
    client.write(b"good")
    good = client.outgoing()
    client.write(b"changed on the way")
    bad = bytearray(client.outgoing())
    bad[-1] ^= 1
    server.receive(good + bytes(bad))
    target = memoryview(bytearray(100))
    assert server.fill(target) == 4
    for _ in range(2):  # the second word is OpenSSL 3.5's
        with pytest.raises(ssl.SSLError, match=r"BAD_RECORD_MAC|RECORD_LAYER_FAILURE"):
            server.fill(target)
    assert server.outgoing()  # the alert, for the client


def test_a_damaged_record_is_not_taken_for_another_protocol(certificates: Certificates) -> None:
    """For some damaged bytes, OpenSSL gives the same reason as for a peer that sends plain text."""
    contexts = certificates.client("alice"), certificates.server()
    for at in (*range(6), -1):
        client, server = pumps(*contexts)
        assert exchange(client, server) == []
        client.write(b"x" * 100)
        record = bytearray(client.outgoing())
        record[at] ^= 0x81
        server.receive(record)
        server.receive_eof()  # after a changed length, OpenSSL would wait for more bytes
        with pytest.raises(ssl.SSLError) as caught:
            server.fill(memoryview(bytearray(100)))
        said = str(explain(caught.value, Role.CLIENT, "there"))
        assert "doesn't speak" not in said
        assert "is damaged" in said or at in {3, 4}
    _, server = pumps(*contexts)
    server.receive(b"GET / HTTP/1.1\r\n\r\n")
    with pytest.raises(ssl.SSLError) as caught:
        server.handshake()
    assert "plain TCP" in str(explain(caught.value, Role.CLIENT, "there"))


def test_an_alert_gets_out_when_the_client_is_refused(certificates: Certificates) -> None:
    client, server = pumps(certificates.client("old", days=(-300, -2)), certificates.server())
    assert exchange(client, server) == [
        "CERTIFICATE_VERIFY_FAILED",
        "SSLV3_ALERT_CERTIFICATE_EXPIRED",
    ]


def test_an_alert_gets_out_when_the_server_is_refused(
    certificates: Certificates, tmp_path_factory: pytest.TempPathFactory
) -> None:
    other_ca = Certificates(tmp_path_factory.mktemp("other_ca"))
    client, server = pumps(other_ca.client("mallory"), certificates.server())
    assert exchange(client, server) == ["CERTIFICATE_VERIFY_FAILED", "TLSV1_ALERT_UNKNOWN_CA"]


def test_a_handshake_succeeds_byte_by_byte(certificates: Certificates) -> None:
    client, server = pumps(certificates.client("alice"), certificates.server())
    assert exchange(client, server, cut=1) == []
    assert client.established
    assert server.established


def test_an_end_without_close_notify_is_an_error(pair: tuple[TlsPump, TlsPump]) -> None:
    _, server = pair
    server.receive_eof()
    with pytest.raises(ssl.SSLError) as caught:
        server.fill(memoryview(bytearray(10)))
    assert explain(caught.value, Role.CLIENT, "there").unfinished


@pytest.mark.parametrize("cut", [1000, RECORD, CHUNK + 1, 4 * CHUNK, 10**7])
@pytest.mark.parametrize("target", [777, RECORD, 10**6])
def test_unread_data_arrives_whole_and_openssl_buffers_at_most_a_chunk(
    pair: tuple[TlsPump, TlsPump], cut: int, target: int
) -> None:
    client, server = pair
    rng = random.Random(cut + target)
    sent = [rng.randbytes(rng.choice([1, 100, RECORD, 100_000])) for _ in range(30)]
    for each in sent:
        client.write(each)
    data, found, buffer = client.outgoing(), b"", memoryview(bytearray(target))
    for at in range(0, len(data), cut):
        server.unread, got = memoryview(data[at : at + cut]), target
        while got == target:
            got = server.fill(buffer)
            found += buffer[:got]
            assert server._incoming.pending <= CHUNK
        assert not server.unread
    assert found == b"".join(sent)


def test_nothing_stays_unread_behind_many_records_without_data(certificates: Certificates) -> None:
    context = certificates.server()
    context.num_tickets = 200
    client, server = pumps(certificates.client("alice"), context)
    while not client.handshake():
        server.receive(client.outgoing())
        server.handshake()
        client.receive(server.outgoing())
    server.receive(client.outgoing())
    assert server.handshake()
    server.write(b"behind the tickets")
    client.unread = memoryview(server.outgoing())
    assert len(client.unread) > CHUNK
    assert drain(client, ()) == b"behind the tickets"
