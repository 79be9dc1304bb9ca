"""Servers of one PostgreSQL that share CRLs, and have a certificate each."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import deployment as real
from ciphermq._common import limits
from ciphermq._common.telemetry.message_log import MessageLog
from ciphermq.crypto.pki import pem, profiles
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import (
    AccessRefused,
    CatalogError,
    CipherMQError,
    RevocationListStale,
    TlsFailed,
)
from ciphermq.protocol.cmq2.frames import CrlGet, Hello, Ping
from ciphermq.server.assembly import assemble, check_dates
from ciphermq.server.certificates.crl_cache import CRL_CACHE
from ciphermq.server.server import Server
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import free_port
from ciphermq.transport.dialler import dial
from support.queues.deployment import Deployment, make_deployment
from support.queues.server_rig import Client, now_ms
from support.security.odd_certificates import DAY_MS
from support.sql.postgres import PASSWORD, USER, Postgres, pgbouncer, required_binaries
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

TABLE = "ciphermq_revocation_lists"


class NoLogs:
    """Leaves the log to pytest."""

    stats = dict
    message_log = MessageLog()


class Member:
    """A server as `ciphermq server` makes it, with its own copy of the directory `server`."""

    def __init__(self, deployment: Deployment, directory: Path, database: str) -> None:
        self.deployment = deployment
        self.directory = shutil.copytree(deployment.server_dir, directory)
        self.port = free_port()
        self.config = directory / "config.toml"
        self.config.write_text(
            f'[server]\naddress = "127.0.0.1:{self.port}"\ndrain_seconds = 0.0\n'
            '[tls]\nreload_seconds = 0.05\n[http]\naddress = ""\n'
            f'[storage]\nreserve_mb = 1.0\nat_rest_key_path = "at-rest.key"\n{database}'
        )
        self.crl_cache = directory / "data" / CRL_CACHE
        self.server: Server | None = None
        self.clients: list[Client] = []

    async def start(self) -> Member:
        logs: Any = NoLogs()
        server = assemble(load_server_settings(self.config), logs, self.config)
        await server.start()
        self.server = server
        return self

    async def stop(self) -> None:
        for client in self.clients:
            client.link.abort()
        if self.server is not None:
            await self.server.stop()

    def status(self, name: str = "crl_number") -> Any:
        assert self.server is not None
        return self.server.status()["server"][name]

    def put(self, name: str, data: bytes) -> None:
        (self.directory / "new").write_bytes(data)
        (self.directory / "new").replace(self.directory / name)

    def give(self, crl: RevocationList) -> None:
        self.put("crl.pem", pem.block("X509 CRL", crl.der))

    async def client(self, name: str, host: str = "127.0.0.1") -> Client:
        client = Client(name)
        client.link = await dial(
            f"cmq://{host}:{self.port}",
            self.deployment.load(name).ssl_context(),
            hello=Hello(),
            on_frame=client.on_frame,
            on_lost=client.on_lost,
        )
        self.clients.append(client)
        return client

    async def refuses_alice_only(self) -> None:
        with pytest.raises(TlsFailed, match="revoked"):
            await self.client("alice")
        assert await (await self.client("bob")).ask(Ping) is None


class Fleet:
    """The servers of one test, and their database."""

    def __init__(self, deployment: Deployment, postgres: Postgres, name: str) -> None:
        self.deployment = deployment
        self.postgres = postgres
        self.name = name
        self.members: list[Member] = []

    def add(self, port: int | None = None) -> Member:
        database = (
            f'[database]\nhost = "127.0.0.1"\nport = {port or self.postgres.port}\n'
            f'user = "{USER}"\npassword = "{PASSWORD}"\ndbname = "{self.name}"\n'
        )
        directory = self.deployment.home.parent / f"server{len(self.members)}"
        self.members.append(Member(self.deployment, directory, database))
        return self.members[-1]

    def revoke_alice(self) -> RevocationList:
        """The next CRL, which no server has yet."""
        ca = self.deployment.authority
        serials = [i.certificate.serial_number for i in ca.issued() if i.name == "alice"]
        return ca.issue_crl(now_ms=now_ms(), revoke=serials)

    async def execute(self, statement: str) -> None:
        await self.postgres.execute(statement, self.name)

    async def store(self, der: bytes) -> None:
        await self.execute(f"UPDATE {TABLE} SET der = '\\x{der.hex()}'")

    async def until_stored(self, crl: RevocationList) -> None:
        query = f"SELECT der FROM {TABLE}"
        async with asyncio.timeout(TIMEOUT):
            while await self.postgres.rows(query, self.name) != [(crl.der,)]:
                await asyncio.sleep(0.02)


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    """This module's own, since a test stops it."""
    with Postgres(required_binaries()) as running:
        yield running


@pytest.fixture
async def fleet(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Fleet]:
    monkeypatch.setattr("ciphermq.cluster.crl_sharing.SHARED_CRL_POLL", 0.05)
    # Made in the past, so that a test can issue a CRL that has expired.
    deployment = make_deployment(tmp_path, ["alice", "bob"], at_ms=now_ms() - 60 * DAY_MS)
    made = Fleet(deployment, postgres, await postgres.scratch_database())
    yield made
    for member in made.members:
        await member.stop()


# --- one CRL for all ------------------------------------------------------------------------------


async def test_a_crl_at_one_server_counts_at_the_other(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()  # at the real pace
    first, second = await asyncio.gather(fleet.add().start(), fleet.add().start())
    own = (second.directory / "crl.pem").read_bytes()
    alice, bob = await second.client("alice"), await second.client("bob")
    first.give(crl := fleet.revoke_alice())
    error = await alice.ended()
    assert isinstance(error, AccessRefused)
    assert re.search(rf"revoked.* {crl.number}\b", str(error))
    await second.refuses_alice_only()
    assert await bob.ask(CrlGet) == crl.der
    assert (second.directory / "crl.pem").read_bytes() == own


async def test_a_server_that_was_down_has_the_crl_from_its_start_and_keeps_it(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.cluster.crl_sharing.SHARED_CRL_POLL", 3600.0)
    first, late = fleet.add(), fleet.add()
    old = fleet.deployment.authority.revocation_list()
    first.give(crl := fleet.revoke_alice())
    await (await first.start()).stop()
    await late.start()
    await late.refuses_alice_only()
    for harm in (
        f"UPDATE {TABLE} SET der = '\\x{old.der.hex()}'",
        f"DROP TABLE {TABLE}",  # as in a database of an earlier release
    ):
        await late.stop()
        await fleet.execute(harm)
        await late.start()
        await late.refuses_alice_only()
        await fleet.until_stored(crl)
    await late.stop()
    await fleet.execute(f"ALTER TABLE {TABLE} DROP COLUMN der")
    await late.start()
    await late.refuses_alice_only()


async def test_the_revocations_of_a_postdated_crl_count_at_the_other(fleet: Fleet) -> None:
    one, other = await fleet.add().start(), await fleet.add().start()
    valid = other.status()
    fleet.revoke_alice()
    one.give(fleet.deployment.authority.issue_crl(now_ms=now_ms() + DAY_MS))
    await until_async(lambda: other.server._tls.verifier().revocation_lists[0].set_aside)
    with pytest.raises(CipherMQError):
        await (await other.client("alice")).ask(Ping)
    assert await (await other.client("bob")).ask(Ping) is None
    assert other.status() == valid


async def test_the_revocations_count_that_a_server_with_a_fast_clock_shares(fleet: Fleet) -> None:
    server = await fleet.add().start()
    valid = server.status()
    await fleet.until_stored(fleet.deployment.authority.revocation_list())
    fleet.revoke_alice()
    await fleet.store(fleet.deployment.authority.issue_crl(now_ms=now_ms() + DAY_MS).der)
    await until_async(lambda: server.server._tls.verifier().revocation_lists[0].set_aside)
    with pytest.raises(CipherMQError):
        await (await server.client("alice")).ask(Ping)
    assert await (await server.client("bob")).ask(Ping) is None
    assert server.status() == valid


@pytest.mark.parametrize("order", [1, -1], ids=["the later revokes", "the earlier revokes"])
async def test_of_two_crls_with_one_number_the_revocations_of_both_are_shared(
    fleet: Fleet, order: int
) -> None:
    """A CA that was restored from a backup issues a number again."""
    ca = fleet.deployment.authority
    backup, (alice,) = (ca.path / "crl.pem").read_bytes(), ca.issued_to("alice")
    servers, serials = [fleet.add(), fleet.add()], [1, alice.certificate.serial_number]
    for server, serial, age_ms in zip(servers, serials[::order], (2000, 0), strict=True):
        (ca.path / "crl.pem").write_bytes(backup)
        server.give(ca.issue_crl(now_ms=now_ms() + 10_000 - age_ms, revoke=[serial]))
        await server.start()
    servers.append(await fleet.add().start())

    def in_use() -> set[tuple[bytes, frozenset[int]]]:
        crls = (each.server._tls.verifier().revocation_lists[0] for each in servers)
        return {(crl.der, crl.serials) for crl in crls}

    await until_async(lambda: in_use() == {(ca.revocation_list().der, frozenset(serials))})


@pytest.mark.parametrize("days", [(1, 2, 3), (0, 1, 1), (-50, -51, 0)], ids=str)
async def test_the_revocations_of_many_crls_with_one_number_are_all_shared(
    fleet: Fleet, days: tuple[int, ...]
) -> None:
    ca = fleet.deployment.authority
    servers = [await fleet.add().start() for _ in range(2)]
    issuer, number = ca._issuer, ca.revocation_list().number + 1
    for serial, day in enumerate(days, 1):
        at_ms = now_ms() + day * DAY_MS
        entry = profiles.revoked_entry(serial, at_ms, x509.ReasonFlags.unspecified)
        crl = profiles.revocation_list(issuer, number, [entry], at_ms, at_ms + 7 * DAY_MS)
        der = crl.public_bytes(Encoding.DER)
        await servers[0].server._tls.adopt([RevocationList(der, [ca.certificate])])
    servers.append(await fleet.add().start())
    for each in servers:
        tls = each.server._tls
        await until_async(lambda tls=tls: tls.verifier().revocation_lists[0].serials == {1, 2, 3})


async def test_a_server_that_leaves_the_database_keeps_the_newer_crl(fleet: Fleet) -> None:
    first, leaving = fleet.add(), fleet.add()
    first.give(fleet.revoke_alice())
    for server in first, leaving:
        await (await server.start()).stop()
    leaving.config.write_text(leaving.config.read_text().split("[database]")[0])
    await leaving.start()
    await leaving.refuses_alice_only()


async def test_garbage_in_the_database_is_not_used_and_keeps_no_crl_out(
    fleet: Fleet, tmp_path: Path
) -> None:
    ca = fleet.deployment.authority
    first, second = await fleet.add().start(), await fleet.add().start()
    own = ca.revocation_list()
    other_ca = make_deployment(tmp_path / "other_ca").authority
    foreign = [other_ca.issue_crl(now_ms=now_ms()) for _ in range(own.number + 3)][-1]
    newer = ca.issue_crl(now_ms=now_ms())
    fleet.deployment.issue_short_list(now_ms() - 40 * DAY_MS)
    for garbage in (
        b"",
        b"no CRL",
        foreign.der,
        newer.der[:-1] + bytes([newer.der[-1] ^ 1]),
        newer.der + other_ca.certificate.public_bytes(Encoding.DER),
        pem.block("X509 CRL", newer.der) + other_ca.certificate_pem,
        bytes(limits.MAX_CRL + 1),
        ca.revocation_list().der,  # the highest number, but expired
    ):
        await fleet.store(garbage)
        await fleet.until_stored(own)
        assert first.status() == second.status() == own.number
    alice = await second.client("alice")
    first.give(fleet.revoke_alice())
    assert isinstance(await alice.ended(), AccessRefused)
    await second.refuses_alice_only()


def test_a_crl_with_unused_bits_in_its_signature_is_refused(tmp_path: Path) -> None:
    """Anybody can make one from a real CRL, and OpenSSL would then refuse every client."""
    ca = make_deployment(tmp_path).authority
    der = b"\1"
    while der[-1] & 1:  # an unused bit must be 0
        der = ca.issue_crl(now_ms=now_ms()).der
    signature = x509.load_der_x509_crl(der).signature
    with pytest.raises(RevocationListStale):
        RevocationList(der[: -len(signature) - 1] + b"\1" + signature, [ca.certificate])


async def test_a_server_whose_file_is_behind_still_loads_a_new_certificate(fleet: Fleet) -> None:
    deployment = fleet.deployment
    first, second = fleet.add(), fleet.add()
    old = deployment.authority.revocation_list()
    first.give(crl := fleet.revoke_alice())
    await first.start()
    await second.start()
    new = real.renew_server(deployment.made, deployment.authority, now_ms=now_ms())
    second.put("server.crt", new.public_bytes(Encoding.PEM))
    await until_async(lambda: second.status("tls_reloads") == 1)
    assert (await second.client("bob")).link.peer_certificate == new.public_bytes(Encoding.DER)
    await second.refuses_alice_only()
    # A file that goes back is still an error.
    first.give(old)
    await until_async(lambda: first.status("tls_reloads_failed") == 1)
    assert first.status() == crl.number


async def test_an_expired_file_stops_a_start_only_without_a_newer_crl(fleet: Fleet) -> None:
    first, second = fleet.add(), fleet.add()
    fleet.deployment.issue_short_list(now_ms() - 40 * DAY_MS)
    second.give(fleet.deployment.authority.revocation_list())
    with pytest.raises(RevocationListStale, match="expired"):
        check_dates(load_server_settings(second.config))
    with pytest.raises(RevocationListStale, match="expired"):
        await second.start()
    first.give(fleet.revoke_alice())
    await first.start()
    await second.start()
    await second.refuses_alice_only()
    check_dates(load_server_settings(second.config))


async def test_a_crl_counts_although_it_cannot_be_cached(fleet: Fleet) -> None:
    first, second = fleet.add(), fleet.add()
    second.crl_cache.mkdir()
    await first.start()
    alice = await (await second.start()).client("alice")
    first.give(crl := fleet.revoke_alice())
    assert isinstance(await alice.ended(), AccessRefused)
    with pytest.raises(CipherMQError):
        await second.client("alice")
    second.crl_cache.rmdir()
    await until_async(second.crl_cache.is_file)
    assert pem.blocks("X509 CRL", second.crl_cache.read_bytes()) == (crl.der,)


async def test_a_crl_is_shared_when_the_database_is_back(fleet: Fleet) -> None:
    first, second = await fleet.add().start(), await fleet.add().start()
    here, there = await first.client("alice"), await second.client("alice")
    await asyncio.to_thread(fleet.postgres.stop)
    try:
        first.give(fleet.revoke_alice())
        assert isinstance(await here.ended(), AccessRefused)
        await first.refuses_alice_only()
        assert await there.ask(Ping) is None
        await first.stop()
        with pytest.raises(CatalogError, match=str(fleet.postgres.port)):
            await first.start()
    finally:
        fleet.postgres.start()  # not in a thread: PostgreSQL would end with the thread
    await first.start()
    assert isinstance(await there.ended(), AccessRefused)
    await second.refuses_alice_only()


async def test_crls_are_shared_through_a_pooler(fleet: Fleet) -> None:
    with pgbouncer(fleet.postgres, "transaction") as port:
        first, second = await fleet.add(port).start(), await fleet.add(port).start()
        alice = await second.client("alice")
        first.give(fleet.revoke_alice())
        assert isinstance(await alice.ended(), AccessRefused)
        await first.stop()
        await second.stop()


# --- a certificate for each -----------------------------------------------------------------------


async def test_each_server_has_a_key_and_a_certificate_of_its_own(fleet: Fleet) -> None:
    """With the commands of docs/security/certificates.md."""

    async def run(member: Member, *words: str) -> None:
        await asyncio.to_thread(
            subprocess.run, words, cwd=member.directory, check=True, capture_output=True
        )

    ca, home = (sys.executable, "-m", "ciphermq", "ca"), ("--home", str(fleet.deployment.home))
    members = {"localhost": fleet.add(), "127.0.0.1": fleet.add()}
    for host, member in members.items():
        (member.directory / "server.key").unlink()
        (member.directory / "server.crt").unlink()
        request = (
            "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
            f"-subj /CN={host} -keyout server.key -out a.csr"
        )
        await run(member, *request.split())
        await run(member, *ca, "sign", "a.csr", "server.crt", "--host", host, *home)
        await member.start()
    shown = [
        x509.load_der_x509_certificate((await member.client("bob", host)).link.peer_certificate)
        for host, member in members.items()
    ]
    assert [real.server_hosts(each) for each in shown] == [[host] for host in members]
    assert shown[0].public_key() != shown[1].public_key()
    first, second = members.values()
    await run(first, *ca, "revoke", "server.crt", *home)
    with pytest.raises(TlsFailed, match="revoked"):
        await first.client("bob", "localhost")
    assert await (await second.client("bob")).ask(Ping) is None
