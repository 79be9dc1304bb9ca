"""Each place that takes a CRL comes to the same result, and still has it after a restart."""

from __future__ import annotations

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from ciphermq._common import clock
from ciphermq.crypto.pki import crl_file, profiles
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import BadRequest, RevocationListStale
from ciphermq.identity import bundle, enrol, files
from ciphermq.identity.directory import import_crl
from ciphermq.identity.identity import Identity
from ciphermq.server.certificates.crl_cache import (
    CRL_CACHE,
    add_cached_crls,
    crl_cache_path,
    postdated_path,
)
from ciphermq.server.certificates.crl_intake import CrlIntake
from ciphermq.server.certificates.tls_reload import TlsReloader
from ciphermq.server.certificates.tls_state import renewed_path
from ciphermq.server.settings import load_server_settings
from ciphermq.transport.revoked_peers import is_revoked
from support.machine.mounts import project, secret_of
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.security import odd_certificates as odd
from support.security.self_renewal import ago, certificate_of
from support.waiting import TIMEOUT

# The CRL in use has number 5, is two days old, and revokes serial 1. The second revokes serial 2.
# Its number, its age in days; whether it is used then, and which serials are revoked.
CASES = {
    "newer": (6, 1, True, {2}),
    "older": (4, 1, False, {1}),
    "postdated": (6, -2, False, {1, 2}),
    "expired": (6, 9, False, {1, 2}),
    "same number, later": (5, 1, True, {1, 2}),
    "same number, earlier": (5, 3, False, {1, 2}),
    "same number, postdated": (5, -2, False, {1, 2}),
}


def signed(made: Deployment, number: int, days_old: float, serial: int) -> RevocationList:
    """A CRL that is valid for a week."""
    entries = [profiles.revoked_entry(serial, ago(10), x509.ReasonFlags.unspecified)]
    issuer = made.authority._issuer
    crl = profiles.revocation_list(issuer, number, entries, ago(days_old), ago(days_old - 7))
    return RevocationList(odd.der(crl), [issuer.certificate])


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("crls"), ["alice", "eve"])


@pytest.fixture
def made(template: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    monkeypatch.setattr("ciphermq.server.certificates.tls_reload._SETTLE", 0)
    return template.copy(tmp_path / "deployment")


@pytest.fixture
def first(made: Deployment) -> RevocationList:
    crl = signed(made, 5, 2, 1)
    enrol.install_crl(made.identity("alice"), crl)
    crl_file.write(made.server_dir / files.CRL, [crl])
    return crl


class Case:
    def __init__(self, made: Deployment, first: RevocationList, name: str) -> None:
        number, days_old, is_used, serials = CASES[name]
        self.second = signed(made, number, days_old, 2)
        self._expected = [((self.second if is_used else first).der, serials)]

    def check(self, crls: tuple[RevocationList, ...]) -> None:
        assert [(crl.der, crl.serials) for crl in crls] == self._expected


@pytest.fixture(params=CASES)
def case(request: pytest.FixtureRequest, made: Deployment, first: RevocationList) -> Case:
    return Case(made, first, request.param)


def test_a_client_merges_an_installed_crl(made: Deployment, case: Case, tmp_path: Path) -> None:
    alice, other_process = made.load("alice"), made.load("alice")
    other_process.refresh()
    for _ in range(2):
        with suppress(RevocationListStale):
            alice.install_crl(case.second.der)
    other_process.refresh()
    enrol.import_identity(bundle.unpack(enrol.export(alice.path)), tmp_path / "copy", now_ms())
    for each in (alice, other_process, made.load("alice"), Identity.load(tmp_path / "copy")):
        case.check(each.verifier.revocation_lists)
        assert not each.refresh()


@pytest.mark.parametrize("days_old", [-2, 9], ids=["postdated", "expired"])
def test_an_identity_reports_its_revocation_by_a_crl_that_is_set_aside(
    made: Deployment, first: RevocationList, days_old: int
) -> None:
    alice = made.load("alice")
    assert alice.directory.revocation() is None
    alice.install_crl(signed(made, 6, days_old, alice.certificate.serial_number).der)
    assert "CRL 6" in str(alice.directory.revocation())


def test_a_crl_in_an_answer_of_the_ca_is_merged(made: Deployment, case: Case) -> None:
    with suppress(RevocationListStale):
        import_crl(made.identity("alice"), case.second, now_ms())
    case.check(made.load("alice").verifier.revocation_lists)


def test_a_mounted_identity_merges_a_new_crl(
    made: Deployment, case: Case, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret, mount = secret_of(made.identity("alice")), tmp_path / "mount"
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
    project(mount, secret)
    running = Identity.load(mount)
    running.refresh()
    crl_file.write(tmp_path / "second", [case.second])
    project(mount, secret | {files.CRL: (tmp_path / "second").read_bytes()})
    running.refresh()
    for each in (running, Identity.load(mount)):
        case.check(each.verifier.revocation_lists)
        assert not each.refresh()


def started(made: Deployment, *, cached: bool = False) -> TlsReloader:
    settings = load_server_settings(made.config)
    settings.storage.directory.mkdir(exist_ok=True)
    cache = crl_cache_path(settings, None, shared=cached)
    return TlsReloader(
        settings.tls, now_ms=clock.now_ms, cache=cache, renewed=renewed_path(settings)
    )


@pytest.mark.parametrize("cached", [False, True], ids=["no cache", "cache"])
@pytest.mark.parametrize("spoilt", [False, True], ids=["good files", "bad key"])
async def test_a_broker_merges_the_crl_in_its_file(
    made: Deployment, case: Case, cached: bool, spoilt: bool
) -> None:
    tls, key = started(made, cached=cached), made.server_dir / "server.key"
    await tls.cache_crls()
    crl_file.write(made.server_dir / files.CRL, [case.second])
    saved = key.read_bytes()
    if spoilt:
        key.write_bytes(b"")
    await tls._reload_if_new(requested=False)
    case.check(tls.verifier().revocation_lists)
    assert not await tls._reload_if_new(requested=False)
    key.write_bytes(saved)
    if cached or case.second.number >= 5:  # without a cache, a start knows only the file
        case.check(started(made).verifier().revocation_lists)


async def intake_takes(made: Deployment, tls: TlsReloader, crl: RevocationList) -> None:
    async def changed() -> None:
        pass

    store = load_server_settings(made.config).storage.directory / CRL_CACHE
    await CrlIntake(tls, store, tls._now_ms, changed).take("alice", crl.der)


async def test_a_broker_merges_a_crl_from_a_client(made: Deployment, case: Case) -> None:
    tls = started(made)
    with suppress(BadRequest):
        await intake_takes(made, tls, case.second)
    case.check(tls.verifier().revocation_lists)
    await tls._reload_if_new(requested=True)
    for each in (tls, started(made)):
        case.check(each.verifier().revocation_lists)


async def test_a_broker_follows_a_timer_whose_clock_is_seven_minutes_ahead(
    made: Deployment, first: RevocationList
) -> None:
    """No CRL may be used before its date, since TLS would refuse every client until then."""
    tls, numbers = started(made), []
    for hour in range(3):
        tls._now_ms = lambda hour=hour: now_ms() + hour * 3_600_000
        await intake_takes(made, tls, signed(made, 6 + hour, -(hour + 7 / 60) / 24, 1))
        numbers.append(tls.verifier().crl_number)
    assert numbers == [5, 6, 7]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("number", [5, 6])
async def test_a_crl_that_revokes_nothing_new_is_used_when_its_date_comes(
    made: Deployment, first: RevocationList, number: int, restarts: bool, tmp_path: Path
) -> None:
    tls, alice, upcoming = started(made), made.load("alice"), signed(made, number, -7 / 1440, 1)
    await intake_takes(made, tls, upcoming)
    alice.install_crl(upcoming.der)
    if restarts:
        tls, alice = started(made), made.load("alice")
    assert tls.verifier().revocation_lists[0].der == first.der
    backup = tmp_path / "backup.pem"
    crl_file.write(backup, [first])
    add_cached_crls(backup, load_server_settings(made.config), made.config)
    kept = crl_file.read(postdated_path(backup), [first.issuer])
    assert [part.der for crl in kept for part in crl.parts] == [upcoming.der]

    tls._now_ms = lambda: now_ms() + 3_600_000
    assert await tls._reload_if_new(requested=False)
    assert [crl.der for crl in tls.current.in_context] == [upcoming.der]
    alice.verifier.merge((), tls._now_ms())
    assert alice.verifier.revocation_lists[0].der == upcoming.der


def greets(made: Deployment, context: ssl.SSLContext, how: str) -> bool:
    """Whether the server gets a byte from a client with this context."""
    tls, server = load_server_settings(made.config).tls, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tls.cert_path, tls.key_path)
    server.num_tickets = 0
    near, far = socket.socketpair()
    far.settimeout(TIMEOUT)

    def serve() -> bytes:
        with far, suppress(OSError), server.wrap_socket(far, server_side=True) as session:
            return session.recv(1)
        return b""

    def over_memory() -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = context.wrap_bio(incoming, outgoing, server_hostname="localhost")
        for step in ([session.do_handshake] if "handshake" in how else []) + [
            lambda: session.write(b"!")
        ]:
            while True:
                try:
                    step()
                    break
                except ssl.SSLWantReadError:
                    near.sendall(outgoing.read())
                    incoming.write(near.recv(65536))
        near.sendall(outgoing.read())

    with ThreadPoolExecutor(1) as thread:
        served = thread.submit(serve)
        with near, suppress(ssl.SSLCertVerificationError):
            if "memory" in how:
                over_memory()
            else:
                with context.wrap_socket(
                    near, server_hostname="localhost", do_handshake_on_connect="handshake" in how
                ) as session:
                    session.sendall(b"!")
        return served.result() == b"!"


@pytest.mark.parametrize("how", ["socket, handshake", "socket", "memory, handshake", "memory"])
@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(("number", "days_old"), [(5, 3), (6, 9), (6, -2)])
def test_an_identitys_context_refuses_only_the_server_that_a_crl_set_aside_revokes(
    made: Deployment, first: RevocationList, number: int, days_old: int, is_listed: bool, how: str
) -> None:
    path = load_server_settings(made.config).tls.cert_path
    serial = x509.load_pem_x509_certificate(path.read_bytes()).serial_number
    alice = made.load("alice")
    alice.install_crl(signed(made, number, days_old, serial if is_listed else 2).der)
    assert greets(made, alice.ssl_context(), how) != is_listed


@pytest.fixture
def zmq_server(made: Deployment, first: RevocationList) -> ssl.SSLContext:
    from ciphermq.zmq import server_context

    tls = load_server_settings(made.config).tls
    return server_context(
        certificate=tls.cert_path,
        key=tls.key_path,
        authority=tls.ca_cert_path,
        revocations=tls.crl_path,
    )


@pytest.mark.needs("zmq")
def test_a_zeromq_context_merges_a_new_crl(made: Deployment, zmq_server, case: Case) -> None:
    crl_file.write(made.server_dir / files.CRL, [case.second])
    zmq_server.look()
    case.check(zmq_server.crls())


@pytest.mark.needs("zmq")
@pytest.mark.parametrize(("number", "days_old"), [(6, 3), (6, 9), (5, 3)])
def test_a_zeromq_context_refuses_by_a_crl_that_openssl_passes_over(
    made: Deployment, zmq_server, number: int, days_old: int
) -> None:
    """Of two CRLs, OpenSSL uses the valid one with the later date, whatever their numbers."""
    eve = certificate_of(made, "eve")
    crl_file.write(made.server_dir / files.CRL, [signed(made, number, days_old, eve.serial_number)])
    zmq_server.look()
    assert is_revoked(odd.der(eve), zmq_server.crls())
    assert not is_revoked(odd.der(certificate_of(made, "alice")), zmq_server.crls())
