"""Identities whose keys are on a token: made, certified, sending, receiving, and without it."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from pkcs11 import exceptions

from ciphermq import Client
from ciphermq._common import disk, limits
from ciphermq.crypto.keystore.files import is_elsewhere
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.keystore.signatures import FileSigner
from ciphermq.crypto.pki import keyfile, names
from ciphermq.crypto.pki.authority import key_digest, load_companion, load_request, request_key
from ciphermq.errors import (
    AuthorityError,
    CertificateError,
    ConfigError,
    IdentityError,
    PassphraseError,
    PinError,
    SenderMayNotSign,
    TokenAway,
    TokenError,
    TokenKeyUnclear,
    UnknownReceiver,
    UsageError,
    WaitTimeout,
)
from ciphermq.identity import bundle, enrol, tokens, view
from ciphermq.identity import files as layout
from ciphermq.identity.files import IdentitySettings, TokenSettings
from ciphermq.identity.identity import Identity
from ciphermq.identity.tokens import TokenPlan
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.suites import Suite
from support.queues.broker import Broker
from support.queues.clients import set_timeouts
from support.queues.deployment import Deployment, now_ms
from support.security.faulty import Faults, put_between
from support.security.softhsm import PIN, SoftHsm, make_softhsm
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

Join = Callable[..., Awaitable[Client]]
URL = "cmq://queue.example.org:7443"


@pytest.fixture
def hsm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SoftHsm:
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    return make_softhsm(tmp_path / "hsm", monkeypatch)


@pytest.fixture
def faults(hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch) -> Faults:
    monkeypatch.setattr(limits, "TOKEN_POLL", 0.02)
    return put_between(monkeypatch)


def add(deployment: Deployment, name: str, plan: TokenPlan, **options: str) -> Path:
    """What `ciphermq identity add --token` does."""
    path = deployment.identity(name)
    url, server_name = deployment.made.broker()
    enrol.create(
        path,
        name=name,
        url=url,
        server_name=server_name,
        authority=deployment.authority,
        now_ms=now_ms(),
        cost=CHEAP,
        plan=plan,
        **options,  # type: ignore[arg-type]
    )
    return path


def spent(hsm: SoftHsm, before: dict[str, int]) -> dict[str, int]:
    """Calls to the token since `before`, by what for."""
    now = hsm.call_counts()
    return {what: now[what] - before.get(what, 0) for what in now if now[what] != before.get(what)}


# --- receiving ------------------------------------------------------------------------------------


async def test_a_batch_costs_one_call_and_a_message_none(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, alice: Client
) -> None:
    """A sender needs no settings for the receiver's token, so Alice's identity is an ordinary
    one."""
    path = add(deployment, "carol", TokenPlan(token=hsm.token()))
    settings = IdentitySettings.read(path)
    assert (settings.custody, settings.suite) == ("pkcs11", "P256")
    (file,) = (path / "sealing").glob("*.key")
    assert is_elsewhere(file.read_bytes())
    carol = await join("carol")
    await carol.register_key()
    payloads = [b"%d" % number for number in range(500)]
    before = hsm.call_counts()
    async with alice.sender("carol", batch_bytes=1000) as sender:
        await sender.send_many(payloads)
    batches = 0
    got: list[bytes] = []
    async with carol.receiver(limit=len(payloads)) as receiver:
        async for batch in receiver.batches():
            batches += 1
            got += batch.payloads
    assert got == payloads
    assert 1 < batches < 100
    # No call that is not an ECDH, but for the session that was opened and the key looked up in it.
    assert spent(hsm, before)["ecdh"] == batches


async def test_a_wrong_pin_is_reported_at_the_start(
    deployment: Deployment,
    broker: Broker,
    join: Join,
    hsm: SoftHsm,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    path = add(deployment, "carol", TokenPlan(token=hsm.token()))
    # As another process would: through a module that nobody has logged in to.
    other = tmp_path / "another.so"
    shutil.copyfile(hsm.module, other)
    settings = IdentitySettings.read(path)
    assert settings.token is not None
    moved = msgspec.structs.replace(settings.token, module=str(other))
    msgspec.structs.replace(settings, token=moved).write(path)
    monkeypatch.setenv("CIPHERMQ_PIN", "1111")
    for _ in range(3):
        with pytest.raises(PinError):
            await join("carol")


async def test_a_token_may_be_unavailable_at_the_start(
    deployment: Deployment,
    broker: Broker,
    join: Join,
    hsm: SoftHsm,
    faults: Faults,
    alice: Client,
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    await (await join("carol")).register_key()
    await alice.sender("carol").send(b"x")
    faults.always("*", exceptions.TokenNotPresent())
    carol = await join("carol")
    async with carol.receiver(limit=1) as messages:
        waiting = asyncio.create_task(messages.next())
        seen = faults.calls["get_slots"]
        while faults.calls["get_slots"] < seen + 2:
            assert not waiting.done()
            await asyncio.sleep(0.01)
        faults.mend()
        message = await waiting
        assert message is not None
        message.ack()


@pytest.mark.usefixtures("short_backoff")
async def test_a_redelivery_costs_no_call(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, alice: Client
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    await alice.sender("carol").send(b"again")
    async with carol.receiver() as messages:
        (await messages.next()).nack()  # type: ignore[union-attr]
        before = hsm.call_counts()
        again = await messages.next()
        assert again is not None
        assert again.payload == b"again"
        assert spent(hsm, before) == {}
        again.ack()


async def test_messages_wait_for_a_token_and_go_on(
    deployment: Deployment,
    broker: Broker,
    join: Join,
    hsm: SoftHsm,
    faults: Faults,
    alice: Client,
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    faults.always("*", exceptions.DeviceRemoved())
    await alice.sender("carol").send(b"while it is away")
    async with carol.receiver() as messages:
        waiting = asyncio.create_task(messages.next())
        # It asks again and again, and neither fails nor nacks the message.
        seen = faults.calls["get_slots"]
        while faults.calls["get_slots"] < seen + 3:
            assert not waiting.done()
            await asyncio.sleep(0.01)
        assert broker.queue("carol")[0] + broker.queue("carol")[1] == 1
        assert messages.refused == 0
        faults.mend()
        message = await waiting
        assert message is not None
        assert message.payload == b"while it is away"
        assert message.redeliveries == 0
        message.ack()
        await alice.sender("carol").send(b"and on")
        again = await messages.next()
        assert again is not None
        assert again.payload == b"and on"


async def test_the_wait_for_a_token_does_not_spin(
    deployment: Deployment,
    broker: Broker,
    join: Join,
    hsm: SoftHsm,
    faults: Faults,
    alice: Client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the waiting messages were lost with their connection, the receiver must not busy-loop."""
    monkeypatch.setattr(limits, "TOKEN_POLL", 0.02)
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    faults.always("*", exceptions.DeviceRemoved())
    await alice.sender("carol").send(b"while it is away")
    async with carol.receiver() as messages:
        waiting = asyncio.create_task(messages.next())
        source = messages._source
        while source._retry_at is None:
            await asyncio.sleep(0.005)
        kept = list(source.feed._buffer)
        source.feed._buffer.clear()
        while source._retry_at is not None:
            assert not waiting.done()
            await asyncio.sleep(0.005)
        faults.mend()
        source.feed.put_back(kept)
        source.feed.arrived.set()
        message = await waiting
        assert message is not None
        message.ack()


async def test_a_receiver_goes_on_after_its_softhsm_token_is_removed_and_put_back(
    deployment: Deployment,
    broker: Broker,
    join: Join,
    hsm: SoftHsm,
    alice: Client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No fault is injected: SoftHSM itself finds that the token is missing."""
    monkeypatch.setattr(limits, "TOKEN_POLL", 0.02)
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    async with carol.receiver() as messages:
        for number in range(3):
            hsm.pull_out()
            await alice.sender("carol").send(b"%d" % number)
            waiting = asyncio.create_task(messages.next())
            while not messages._source._token_missing:
                assert not waiting.done()
                await asyncio.sleep(0.01)
            hsm.put_back()
            message = await waiting
            assert message is not None
            assert message.payload == b"%d" % number
            assert message.redeliveries == 0
            message.ack()
    assert messages.refused == 0


async def test_a_receivers_own_timeout_still_counts(
    deployment: Deployment,
    broker: Broker,
    join: Join,
    hsm: SoftHsm,
    faults: Faults,
    alice: Client,
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    faults.always("*", exceptions.DeviceRemoved())
    await alice.sender("carol").send(b"while it is away")
    async with carol.receiver(timeout=0.3) as messages:
        with pytest.raises(WaitTimeout):
            await messages.next()
    async with carol.receiver() as messages:
        waiting = asyncio.create_task(messages.next())
        while faults.calls["get_slots"] < 3:
            await asyncio.sleep(0.01)
        messages.stop()
        assert await waiting is None


async def test_a_permanent_token_error_is_raised(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, faults: Faults, alice: Client
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    await alice.sender("carol").send(b"x")
    faults.always("derive_key", exceptions.MechanismInvalid())
    async with carol.receiver() as messages:
        with pytest.raises(TokenError, match="mechanism invalid"):
            await messages.next()
    await broker.until(lambda broker: broker.queue("carol") == (1, 0))


async def test_a_new_sealing_key_is_made_on_the_token_and_the_former_still_opens(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, alice: Client
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token()))
    carol = await join("carol")
    await carol.register_key()
    await alice.sender("carol").send(b"to the first")
    identity = deployment.load("carol")
    before = {key.id for key in hsm.token().private_keys()}
    identity.rotate_key(now_ms())
    assert len({key.id for key in hsm.token().private_keys()} - before) == 1
    carol = await join("carol")
    await carol.register_key()
    await (await join("bob")).sender("carol").send(b"to the second")
    async with carol.receiver(limit=2) as messages:
        assert [message.payload async for message in messages] == [
            b"to the first",
            b"to the second",
        ]


# --- signing --------------------------------------------------------------------------------------


async def test_an_identity_all_of_whose_keys_are_on_a_token(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, bob: Client
) -> None:
    path = add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    assert not (path / "key.pem").exists()
    signs = layout.read_certificate(path)
    connects = layout.read_certificate(path, layout.TLS_CERTIFICATE)
    assert names.client_id_of(signs) == names.client_id_of(connects) == "carol"
    assert (names.may_sign(signs), names.may_sign(connects)) == (True, False)
    assert signs.public_key() != connects.public_key()
    carol = await join("carol")
    await carol.register_key()
    before = hsm.call_counts()
    async with carol.sender("bob", batch_bytes=1000) as sender:
        await sender.send_many([b"%d" % number for number in range(200)])
    await bob.sender("carol").send(b"and back")
    async with bob.receiver(limit=200) as messages:
        got = [(message.sender, message.payload) async for message in messages]
    assert got == [("carol", b"%d" % number) for number in range(200)]
    async with carol.receiver(limit=1) as messages:
        assert [message.payload async for message in messages] == [b"and back"]
    calls = spent(hsm, before)
    assert calls["ecdh"] == 1
    assert 1 < calls["sign"] < 50


async def test_a_stolen_tls_key_signs_nothing(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, bob: Client
) -> None:
    path = add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    thief = deployment.load("carol")
    der = layout.read_certificate(path, layout.TLS_CERTIFICATE)
    stolen = keyfile.read_key(path / layout.TLS_KEY, None)
    thief.signer = FileSigner(stolen, (der.public_bytes(Encoding.DER),))
    thief.certificate = der
    with pytest.raises(SenderMayNotSign):
        thief.verifier.check_signer(thief.signer.chain, now_ms(), now_ms())
    forged = thief.make_key_record(now_ms())
    carol = await join("carol")
    with pytest.raises(Exception, match="may not sign") as caught:
        await carol.ask(frames.KeyPut, record=forged)
    assert caught.value.code in {"access-refused", "bad-request", "key-record-forged"}


async def test_sending_waits_for_a_token_and_goes_on(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, faults: Faults, bob: Client
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    carol = await join("carol")
    faults.always("*", exceptions.TokenNotPresent())
    sending = asyncio.create_task(carol.sender("bob").send(b"patience"))
    while faults.calls["get_slots"] < 3:
        assert not sending.done()
        await asyncio.sleep(0.01)
    faults.mend()
    await sending
    async with bob.receiver(limit=1) as messages:
        assert [message.payload async for message in messages] == [b"patience"]


async def test_sending_fails_after_its_timeout(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, faults: Faults, bob: Client
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    carol = await join("carol", send_timeout=0.2)
    faults.always("*", exceptions.TokenNotPresent())
    with pytest.raises((WaitTimeout, TokenAway)):
        await carol.sender("bob").send(b"in vain")
    with pytest.raises((WaitTimeout, TokenAway)):
        await carol.sender("bob").send_many([b"in vain"])
    faults.mend()
    set_timeouts(carol, send=TIMEOUT)
    await carol.sender("bob").send(b"at last")
    async with bob.receiver(limit=1) as messages:
        assert [message.payload async for message in messages] == [b"at last"]


async def test_key_registration_waits_for_a_missing_token(
    deployment: Deployment, broker: Broker, join: Join, hsm: SoftHsm, faults: Faults, alice: Client
) -> None:
    add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    carol = await join("carol")
    faults.always("*", exceptions.TokenNotPresent())
    async with carol.receiver() as messages:
        waiting = asyncio.create_task(messages.next())
        while faults.calls["get_slots"] < 3:
            assert not waiting.done()
            await asyncio.sleep(0.01)
        faults.mend()
        while True:
            try:
                await alice.sender("carol").send(b"hello")
                break
            except UnknownReceiver:
                await asyncio.sleep(0.02)  # not registered yet
        message = await waiting
        assert message is not None
        assert message.payload == b"hello"


# --- certified elsewhere --------------------------------------------------------------------------


def requested(tmp_path: Path, plan: TokenPlan, passphrase: str | None = None) -> Path:
    path = tmp_path / "laptop" / "carol"
    enrol.request(path, name="carol", passphrase=passphrase, cost=CHEAP, plan=plan)
    return path


def signed(deployment: Deployment, data: bytes) -> bytes:
    """What ``ciphermq ca sign`` does."""
    asked, companion = load_request(data), load_companion(data)
    assert companion is not None
    certificate = deployment.authority.sign_request(asked, now_ms=now_ms())
    second = deployment.authority.sign_companion(asked, companion, now_ms=now_ms())
    return enrol.answer(deployment.authority, certificate, URL, second=second)


def test_a_request_is_signed_on_the_token(
    tmp_path: Path, deployment: Deployment, hsm: SoftHsm
) -> None:
    path = requested(tmp_path, TokenPlan(token=hsm.token(), signing=True), passphrase="mine")
    data = (path / "request.pem").read_bytes()
    assert data.count(b"BEGIN CERTIFICATE REQUEST") == 2
    answer = signed(deployment, data)
    enrol.install_certificate(bundle.unpack(answer), path, now_ms())
    loaded = Identity.load(path, "mine")
    loaded.check(now_ms())
    loaded.ssl_context()
    assert loaded.signer.blocking
    assert loaded.key_record(now_ms())
    about = view.describe(path, now_ms())
    assert about["token"]["keeps"] == ["sealing", "signing"]
    # A renewal requests certificates for the same two keys.
    again = enrol.request_again(path, "mine")
    answer = signed(deployment, again)
    enrol.install_certificate(bundle.unpack(answer), path, now_ms())
    assert Identity.load(path, "mine").certificate.public_key() == loaded.certificate.public_key()
    renewed = enrol.renew_elsewhere("carol", authority=deployment.authority, now_ms=now_ms())
    assert renewed.second is not None
    answer = enrol.answer(deployment.authority, renewed.certificate, URL, second=renewed.second)
    enrol.install_certificate(bundle.unpack(answer), path, now_ms())


def test_nobody_puts_a_key_of_his_own_beside_a_genuine_request(
    tmp_path: Path, deployment: Deployment, hsm: SoftHsm
) -> None:
    path = requested(tmp_path, TokenPlan(token=hsm.token(), signing=True))
    genuine = load_request((path / "request.pem").read_bytes())
    thief = enrol.certificate_request("carol", ec.generate_private_key(ec.SECP256R1()), None)
    with pytest.raises(CertificateError, match="'carol'"):
        deployment.authority.sign_companion(genuine, load_request(thief), now_ms=now_ms())
    plain = load_request(thief)
    with pytest.raises(CertificateError):
        deployment.authority.sign_companion(plain, plain, now_ms=now_ms())
    with pytest.raises(CertificateError, match="two"):
        load_companion(thief * 3)
    assert load_companion(thief) is None


def test_nobody_gets_a_second_certificate_of_anothers_name(
    tmp_path: Path, deployment: Deployment, hsm: SoftHsm
) -> None:
    """The attacker tries a pair of requests of their own, and a request with a changed digest."""
    authority = deployment.authority
    own, tls = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    pair = enrol.certificate_request("bob", own, tls)
    companion = load_companion(pair)
    assert companion is not None
    with pytest.raises(AuthorityError, match="no certificate"):
        authority.sign_companion(load_request(pair), companion, now_ms=now_ms())
    path = requested(tmp_path, TokenPlan(token=hsm.token(), signing=True))
    genuine = load_request((path / "request.pem").read_bytes())
    authority.sign_request(genuine, now_ms=now_ms())
    kept = load_companion((path / "request.pem").read_bytes())
    thief = load_companion(enrol.certificate_request("carol", own, tls))
    assert kept is not None
    assert thief is not None
    before, after = (key_digest(request_key(each)).encode() for each in (kept, thief))
    der = genuine.public_bytes(Encoding.DER)
    assert der.count(before) == 1
    with pytest.raises(CertificateError, match="signed"):
        authority.sign_companion(load_request(der.replace(before, after)), thief, now_ms=now_ms())
    assert authority.newest("carol", only_connects=True) is None
    assert authority.sign_companion(genuine, kept, now_ms=now_ms())


def test_each_kind_of_certificate_has_its_own_last_key(
    deployment: Deployment, hsm: SoftHsm
) -> None:
    path = add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    authority = deployment.authority
    other = ec.generate_private_key(ec.SECP256R1()).public_key()
    for only_connects in (False, True):
        with pytest.raises(AuthorityError, match="another key"):
            authority.issue_client("carol", other, now_ms=now_ms(), only_connects=only_connects)
    second = authority.newest("carol", only_connects=True)
    first = authority.newest("carol")
    assert first is not None
    assert second is not None
    assert first.certificate == layout.read_certificate(path)
    assert second.certificate == layout.read_certificate(path, layout.TLS_CERTIFICATE)
    renewed = enrol.renew(path, authority=authority, now_ms=now_ms())
    assert renewed.second is not None
    assert renewed.second.public_key() == second.certificate.public_key()
    with pytest.raises(UsageError, match="--replace"):
        enrol.renew_with_new_key(path, authority=authority, now_ms=now_ms(), passphrase=None)


def test_an_identity_that_comes_to_nothing_leaves_no_key_behind(
    deployment: Deployment, hsm: SoftHsm
) -> None:
    kept = hsm.token().make_p256("another's", may=("derive",))
    plan = TokenPlan(token=hsm.token(), signing=True)
    with pytest.raises(AuthorityError, match="another key"):
        enrol.create(
            deployment.identity("new"),
            name="alice",
            url=URL,
            authority=deployment.authority,
            now_ms=now_ms(),
            plan=plan,
        )
    assert [key.id for key in hsm.token().private_keys()] == [kept.hex()]
    add(deployment, "carol", plan)
    assert len(hsm.token().private_keys()) == 3
    with pytest.raises(FileExistsError):
        add(deployment, "carol", plan)
    assert len(hsm.token().private_keys()) == 3
    taken = TokenPlan(token=hsm.token(), sealing_id=kept, signing=True, signing_id=b"\x77")
    with pytest.raises(TokenKeyUnclear):
        add(deployment, "dora", taken)
    assert len(hsm.token().private_keys()) == 3, "what was there before is nobody's to delete"
    Identity.load(deployment.identity("carol")).check_token()


def test_the_cas_answer_must_have_both_certificates(
    tmp_path: Path, deployment: Deployment, hsm: SoftHsm
) -> None:
    path = requested(tmp_path, TokenPlan(token=hsm.token(), signing=True))
    data = (path / "request.pem").read_bytes()
    certificate = deployment.authority.sign_request(load_request(data), now_ms=now_ms())

    def install(second: x509.Certificate | None) -> None:
        answer = enrol.answer(deployment.authority, certificate, URL, second=second)
        enrol.install_certificate(bundle.unpack(answer), path, now_ms())

    with pytest.raises(CertificateError, match="second"):
        install(None)
    with pytest.raises(CertificateError, match="may sign"):
        install(certificate)
    other = ec.generate_private_key(ec.SECP256R1()).public_key()
    wrong = deployment.authority.issue_client("carol", other, now_ms=now_ms(), only_connects=True)
    with pytest.raises(CertificateError, match="TLS key"):
        install(wrong)
    with pytest.raises(CertificateError, match="'carol'"):
        install(layout.read_certificate(deployment.identity("alice")))


# --- files that a token opens ---------------------------------------------------------------------


@pytest.mark.parametrize("phrase", [None, "mine"])
def test_any_identity_is_wrapped_and_unwrapped(
    deployment: Deployment, hsm: SoftHsm, phrase: str | None
) -> None:
    path = deployment.add("carol", passphrase=phrase)
    key = keyfile.read_key(
        path / "key.pem", keyfile.read_password(path / "key.pass", phrase, layout.PURPOSE)
    )
    token = hsm.token()
    wraps = token.make_rsa("kek", 2048)
    tokens.wrap_identity(path, token, wraps, phrase=phrase)
    assert not (path / "key.pass").exists()
    assert b"ENCRYPTED" in (path / "key.pem").read_bytes()
    for file in (path / "sealing").glob("*.key"):
        assert b"ENCRYPTED" in file.read_bytes()
    loaded = Identity.load(path)
    assert loaded.certificate.public_key() == key.public_key()
    loaded.key_record(now_ms())
    loaded.ssl_context()
    tokens.wrap_identity(path, token, wraps, phrase=None)  # would finish an interrupted wrapping
    Identity.load(path)
    with pytest.raises(UsageError, match=wraps.hex()):
        tokens.wrap_identity(path, token, token.make_rsa("other", 2048), phrase=None)
    tokens.unwrap_identity(path, token, phrase="another", cost=CHEAP)
    with pytest.raises(PassphraseError):
        Identity.load(path)
    Identity.load(path, "another").ssl_context()
    tokens.wrap_identity(path, token, token.make_p256("k", may=("derive",)), phrase="another")
    tokens.unwrap_identity(path, token, phrase=None)
    assert b"ENCRYPTED" not in (path / "key.pem").read_bytes()
    assert Identity.load(path).suite is Suite.MLKEM768_X25519
    with pytest.raises(UsageError, match="token"):
        tokens.unwrap_identity(path, token, phrase=None)


def test_an_unwrapping_that_fails_decrypts_no_key(deployment: Deployment, hsm: SoftHsm) -> None:
    path, token = deployment.identity("alice"), hsm.token()
    tokens.wrap_identity(path, token, token.make_p256("k", may=("derive",)), phrase=None)
    (damaged,) = (path / "sealing").glob("*.key")
    damaged.write_bytes(damaged.read_bytes()[:100])
    with pytest.raises(IdentityError, match=damaged.name):
        tokens.unwrap_identity(path, token, phrase=None)
    assert b"ENCRYPTED" in (path / "key.pem").read_bytes()


def test_what_was_unwrapped_asks_for_no_pin(
    deployment: Deployment, hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = deployment.identity("alice")
    token = hsm.token()
    wraps = token.make_p256("k", may=("derive",))
    tokens.wrap_identity(path, token, wraps, phrase=None)
    assert IdentitySettings.read(path).token is not None
    tokens.unwrap_identity(path, token, phrase=None)
    # An identity whose sealing key is on the token keeps using the token.
    carol = add(deployment, "carol", TokenPlan(token=token))
    tokens.wrap_identity(carol, token, wraps, phrase=None)
    tokens.unwrap_identity(carol, token, phrase=None)
    assert IdentitySettings.read(carol).token is not None
    monkeypatch.delenv("CIPHERMQ_PIN")
    assert IdentitySettings.read(path).token is None
    Identity.load(path).ssl_context()


def test_wrapping_that_was_stopped_leaves_nothing_in_the_clear(
    deployment: Deployment, hsm: SoftHsm
) -> None:
    path = deployment.identity("alice")
    clear = {file: file.read_bytes() for file in path.rglob("*key*") if file.is_file()}
    token = hsm.token()
    tokens.wrap_identity(path, token, token.make_p256("k", may=("derive",)), phrase=None)
    for file, data in clear.items():  # as if it had ended before these
        if file.suffix in {".pem", ".key"}:
            file.write_bytes(data)
    tokens.unwrap_identity(path, token, phrase="mine", cost=CHEAP)
    files = [path / "key.pem", *(path / "sealing").glob("*.key")]
    assert len(files) == 2
    assert all(b"ENCRYPTED" in file.read_bytes() for file in files)
    Identity.load(path, "mine").ssl_context()


def test_wrapping_deletes_the_keys_that_a_killed_unwrapping_left_in_the_clear(
    deployment: Deployment, hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, token = deployment.identity("alice"), hsm.token()
    for file in (path / "key.pem", *(path / "sealing").glob("*.key")):
        with monkeypatch.context() as killed:  # before the rename, and without a clean-up
            killed.setattr(Path, "replace", lambda *_: None)
            killed.setattr(Path, "unlink", lambda *_, **__: None)
            disk.write_file(file, file.read_bytes(), replace=True)
    copies = list(path.rglob(".*key*"))
    assert len(copies) == 2
    tokens.wrap_identity(path, token, token.make_p256("k", may=("derive",)), phrase=None)
    assert not any(each.exists() for each in copies)
    Identity.load(path).ssl_context()


def test_a_wrapped_identity_needs_its_token(
    deployment: Deployment, hsm: SoftHsm, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = deployment.identity("alice")
    token = hsm.token()
    tokens.wrap_identity(path, token, token.make_p256("k", may=("derive",)), phrase=None)
    faults.always("*", exceptions.TokenNotPresent())
    with pytest.raises(TokenAway):
        Identity.load(path)
    faults.mend()
    assert faults.calls["derive_key"] > 0
    monkeypatch.delenv("CIPHERMQ_PIN")
    with pytest.raises(PinError, match="missing"):
        Identity.load(path)
    settings = IdentitySettings.read(path)
    (path / "identity.toml").write_bytes(settings.to_toml().partition(b"[token]")[0])
    with pytest.raises(IdentityError, match=r"\[token\]"):
        Identity.load(path)


def test_one_identity_has_one_token(deployment: Deployment, hsm: SoftHsm) -> None:
    path = add(deployment, "carol", TokenPlan(token=hsm.token()))
    other = TokenSettings(module="/other.so", label="other")
    settings = IdentitySettings.read(path)
    other_path = deployment.identity("alice")
    alice = IdentitySettings.read(other_path)
    IdentitySettings(alice.name, alice.url, alice.server_name, alice.suite, token=other).write(
        other_path
    )
    with pytest.raises(UsageError, match="'other'"):
        tokens.wrap_identity(other_path, hsm.token(), b"\x01", phrase=None)
    assert settings.token is not None
    assert settings.token.address() == hsm.token().full_address()


# --- identity.toml --------------------------------------------------------------------------------


def test_token_settings_survive_a_round_trip_through_toml(tmp_path: Path) -> None:
    token = TokenSettings(
        module="/usr/lib/opensc-pkcs11.so", serial="DENK0100", pin="env:PIN", signing_key="0a"
    )
    settings = IdentitySettings("carol", URL, "", "P256", custody="pkcs11", token=token)
    assert IdentitySettings.parse(settings.to_toml(), "it") == settings
    assert b"custody" not in IdentitySettings("carol", URL).to_toml()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('custody = "cloud"', "custody = 'cloud'.*files, pkcs11"),
        ('custody = "pkcs11"\nsuite = "P256"', r"\[token\]"),
        (
            'custody = "pkcs11"\n[token]\nmodule = "/m.so"\nlabel = "t"',
            'needs suite = "P256"',
        ),
        ("[token]\n", "module"),
        ('[token]\nmodule = ""\nlabel = "t"', r"token\.module"),
        ('[token]\nmodule = "/m.so"', "label.*serial"),
        ('[token]\nmodule = "/m.so"\nlabel = "t"\npin = "1234"', r"token\.pin"),
        ('[token]\nmodule = "/m.so"\nlabel = "\\u0007"', r"token\.label"),
        ('[token]\nmodule = "/m.so"\nlabel = "t"\nsigning_key = "xyz"', r"token\.signing_key"),
        ('[token]\nmodule = "/m.so"\nlabel = "t"\nkey = "01"', "key"),
    ],
)
def test_invalid_token_settings_are_refused_without_showing_a_pin(text: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said) as caught:
        IdentitySettings.parse(f'name = "carol"\nurl = ""\n{text}\n'.encode(), "it")
    assert "1234" not in str(caught.value)


# --- exported -------------------------------------------------------------------------------------


def test_an_export_takes_the_references_along(
    tmp_path: Path, deployment: Deployment, hsm: SoftHsm
) -> None:
    """With the export and the token, the identity works on another machine."""
    path = add(deployment, "carol", TokenPlan(token=hsm.token(), signing=True))
    exported = bundle.unpack(enrol.export(path, "phrase", CHEAP), "phrase")
    moved = tmp_path / "moved"
    enrol.import_identity(exported, moved, now_ms())
    loaded = Identity.load(moved)
    loaded.ssl_context()
    assert loaded.current_key.key_id == deployment.load("carol").current_key.key_id
