"""A home directory that can't be entered stops no login, and changes no `sslmode`'s meaning."""

from __future__ import annotations

import asyncio
import os
import tempfile
from contextlib import closing
from pathlib import Path

import asyncpg
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.database.schema import TableSet
from ciphermq.errors import StoreError
from ciphermq.server.catalog.postgres_pool import PostgresPool
from support.hookless_fork import fork_with_hooks, in_child
from support.queues.deployment import now_ms
from support.security import odd_certificates as odd
from support.sql.catalog_kit import section
from support.sql.databases import url_of
from support.sql.postgres import Postgres, required_binaries

pytestmark = pytest.mark.extended

TABLES = TableSet("notes", ["CREATE TABLE ciphermq_notes ()"], failure=StoreError)
USES_TLS = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
NOBODY = 65534
MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")


@pytest.fixture(scope="module")
def files():
    """A directory that every user can read, unlike pytest's own."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(scope="module")
def server(files):
    """A server that accepts connections with and without TLS. Its CA is `files/right.pem`."""
    start_ms, key = now_ms() - odd.DAY_MS, odd.key()
    authorities = {name: odd.authority(name=name, start_ms=start_ms) for name in ("right", "wrong")}
    for name, authority in authorities.items():
        (files / f"{name}.pem").write_bytes(authority.certificate.public_bytes(Encoding.PEM))
        (files / f"{name}.pem").chmod(0o644)
    certificate = odd.certificate(
        authorities["right"],
        public_key=key.public_key(),
        name="database",
        usages=[ExtendedKeyUsageOID.SERVER_AUTH],
        uris=None,
        start_ms=start_ms,
        end_ms=start_ms + 9 * odd.DAY_MS,
        extensions=[(x509.SubjectAlternativeName([x509.DNSName("localhost")]), False)],
    )
    server = Postgres(required_binaries())
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    server.write(server.data / "server.key", private.decode())
    server.write(server.data / "server.crt", certificate.public_bytes(Encoding.PEM).decode())
    server.configure(ssl="on")
    with server:
        with closing(OwnConnection(url_of("postgres", server.port), TABLES)) as own:
            own.create_tables()
        yield server


def as_ordinary_user(home, function):
    """Call `function` in a child process with this home. Root would be allowed everywhere."""

    def call():
        function()  # this imports all modules, which may be in a directory that only root can read
        os.environ["HOME"] = str(home)
        if os.geteuid() == 0:
            os.setuid(NOBODY)
        return function()

    return in_child(call, fork_with_hooks)


def outcome_of(url):
    try:
        with closing(OwnConnection(url, TABLES)) as own:
            return "TLS" if own.run(query(USES_TLS))[0][0] else "plain"
    except StoreError as error:
        if "can't connect" not in str(error):
            raise
        return "refused"


@pytest.fixture
def closed_home(files):
    home = Path(tempfile.mkdtemp(dir=files))
    home.chmod(0)
    yield home
    home.chmod(0o700)


@pytest.mark.long
@pytest.mark.forks
def test_each_sslmode_means_what_it_means_with_an_empty_home(server, files, closed_home):
    urls = {
        (host, mode, authority): url_of("postgres", server.port).replace("127.0.0.1", host)
        + f"?sslmode={mode}"
        + (f"&sslrootcert={files}/{authority}.pem" if authority else "")
        for host in ("localhost", "127.0.0.1")
        for mode in MODES
        for authority in (None, "right", "wrong")
    }

    def outcomes():
        return {case: outcome_of(url) for case, url in urls.items()}

    found = as_ordinary_user(closed_home, outcomes)
    assert found == as_ordinary_user(files, outcomes)
    without_ca = [found["localhost", mode, None] for mode in MODES]
    assert without_ca == ["plain", "plain", "TLS", "TLS", "refused", "refused"]
    assert found["localhost", "require", "wrong"] == "refused"
    assert found["localhost", "verify-full", "right"] == "TLS"
    assert found["127.0.0.1", "verify-full", "right"] == "refused"


@pytest.mark.forks
@pytest.mark.parametrize("mode", [0o755, 0], ids=["readable", "closed"])
def test_a_ca_in_an_open_home_is_never_ignored(server, files, mode):
    home = Path(tempfile.mkdtemp(dir=files))
    home.chmod(0o755)
    (directory := home / ".postgresql").mkdir()
    (directory / "root.crt").symlink_to(files / "wrong.pem")
    directory.chmod(mode)
    url = url_of("postgres", server.port) + "?sslmode=require"
    try:
        assert as_ordinary_user(home, lambda: outcome_of(url)) == "refused"
    finally:
        directory.chmod(0o755)


@pytest.mark.forks
def test_the_applications_own_asyncpg_behaves_as_before(server, closed_home):
    url = url_of("postgres", server.port)

    async def log_in():
        try:
            await (await asyncpg.connect(url)).close()
        except PermissionError:
            return "denied"
        return "connected"

    def around_our_login():
        return asyncio.run(log_in()), outcome_of(url), asyncio.run(log_in())

    before, ours, after = as_ordinary_user(closed_home, around_our_login)
    assert (ours, after) == ("TLS", before)


@pytest.mark.forks
def test_the_brokers_catalog_connects_too(server, closed_home):
    database = section(server, "postgres")

    async def uses_tls():
        pool = PostgresPool(database)
        await pool.start()
        try:
            async with pool.connection() as connection:
                return await connection.fetchval(USES_TLS)
        finally:
            await pool.stop()

    assert as_ordinary_user(closed_home, lambda: asyncio.run(uses_tls()))
