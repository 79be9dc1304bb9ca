"""An identity in a variable works long after its own certificate has expired, until it is ended."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from cryptography import x509
from msgspec import structs

from ciphermq import Outbox, connect
from ciphermq.client.environment import load_identity
from ciphermq.client.renewal.renewal_agent import run_once
from ciphermq.crypto.pki import revoke
from ciphermq.errors import CertificateError, UsageError
from ciphermq.identity import enrol
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, now_ms
from support.queues.engines import Engine
from support.security.self_renewal import ago, logged, taking_crls
from support.security.variables import Platform, aged_deployment, platform, value_of
from support.waiting import TIMEOUT, until_async

__all__ = ["platform"]

pytestmark = pytest.mark.extended


async def passes(platform: Platform, broker: Broker, sender: str, receiver: str) -> None:
    """Send a message between two newly started machines that have these values."""
    platform.start(receiver)
    async with connect(broker.url) as bob:
        await bob.register_key()
        platform.start(sender)
        async with connect(broker.url) as alice:
            await alice.sender(bob.name).send("hello")
        async with bob.receiver(limit=1) as messages:
            assert [message.text async for message in messages] == ["hello"]


async def refusal(platform: Platform, broker: Broker, value: str) -> str:
    platform.start(value)
    with pytest.raises(CertificateError) as raised:
        await connect(broker.url)
    return str(raised.value)


@contextmanager
def outbox_in(path: Path) -> Iterator[tuple[sqlite3.Connection, Outbox]]:
    with closing(sqlite3.connect(path)) as db:
        yield db, Outbox(db, identity="alice")


def add(path: Path, text: str) -> None:
    with outbox_in(path) as (db, outbox), db:
        outbox.add(text, to="bob")


def revoke_first_certificate(made: Deployment, name: str, reason: x509.ReasonFlags) -> int:
    """Revoke the certificate that the variable has, and return how many the CA has revoked."""
    serial = made.authority.issued_to(name)[0].certificate.serial_number
    targets = revoke.find(made.authority, [f"{serial:x}"])
    return len(revoke.revoke(made.authority, targets, reason, now_ms()))


@pytest.mark.both_engines
async def test_one_run_of_the_timer_serves_a_broker_that_has_lost_the_renewals(
    tmp_path: Path, platform: Platform, engine: Engine
) -> None:
    made = aged_deployment(tmp_path, ["alice", "bob", "carol"])
    alice, bob, carol = (value_of(made, name) for name in ("alice", "bob", "carol"))
    async with running_broker(made, on=taking_crls(engine)) as broker:
        advice = await refusal(platform, broker, carol)
        assert ("ciphermq ca renew" in advice, "--recover" in advice) == (True, False)
        for _ in range(2):
            assert (await run_once(made.authority, broker.url)).failures == {}
        await passes(platform, broker, alice, bob)  # neither has asked before
        await passes(platform, broker, carol, alice)


async def test_a_process_adds_without_a_broker_and_a_later_one_relays(
    tmp_path: Path, platform: Platform
) -> None:
    made, database = aged_deployment(tmp_path, ["alice", "bob"]), tmp_path / "alice.db"
    for text in ("first", "second"):
        platform.start(value_of(made, "alice"))
        add(database, text)
    with pytest.raises(CertificateError), closing(sqlite3.connect(database)) as db:
        # An identity on a disk must still renew its certificate first.
        Outbox(db, identity=made.identity("alice")).add("third", to="bob")
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        async with connect(broker.url, identity=made.load("bob")) as bob:
            await bob.register_key()
            platform.start(value_of(made, "alice"))
            with outbox_in(database) as (_, outbox):
                async with connect(broker.url) as alice, alice.relay(outbox) as relay:
                    await relay.drained(TIMEOUT)
            async with bob.receiver(limit=2) as messages:
                assert [message.text async for message in messages] == ["first", "second"]


async def test_the_rows_of_a_revoked_variable_are_never_sent(
    tmp_path: Path, platform: Platform
) -> None:
    made, database = aged_deployment(tmp_path, ["alice", "bob"]), tmp_path / "alice.db"
    old = value_of(made, "alice")
    assert revoke_first_certificate(made, "alice", x509.ReasonFlags.key_compromise) == 5
    enrol.renew_with_new_key(
        made.identity("alice"), authority=made.authority, now_ms=now_ms(), passphrase=None
    )
    platform.start(old)
    add(database, "unaware")
    load_identity(None, None).install_crl(made.authority.revocation_list().der)
    with pytest.raises(CertificateError, match="revoked"):
        add(database, "aware")
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        assert "revoked" in await refusal(platform, broker, old)
        platform.start(value_of(made, "alice"))
        with outbox_in(database) as (_, outbox):
            async with connect(broker.url) as alice, alice.relay(outbox):
                await until_async(outbox.failed)
            assert [each.code for each in outbox.failed()] == ["sender-revoked"]


@pytest.mark.parametrize(
    ("end", "result", "fails_the_run"),
    [("replaced", "key-replaced", False), ("lapsed", "expired", True), ("removed", None, False)],
)
async def test_an_identity_whose_renewals_have_ended_stays_out(
    tmp_path: Path, platform: Platform, end: str, result: str | None, fails_the_run: bool
) -> None:
    made = aged_deployment(tmp_path, ["alice"], renewed_days_ago=[75])
    old = value_of(made, "alice")
    if end == "replaced":
        enrol.renew_with_new_key(
            made.identity("alice"), authority=made.authority, now_ms=ago(1), passphrase=None
        )
    elif end == "removed":
        made.authority.enrol(lambda before: structs.replace(before, clients=()))
    async with running_broker(made, on=taking_crls()) as broker:
        await refusal(platform, broker, old)
        (outcome,) = (await run_once(made.authority, broker.url, recover=True)).outcomes.values()
        assert outcome.needs_operator == fails_the_run
        assert logged(made)[1:] == ([(result, "alice")] if result else [])
        await refusal(platform, broker, old)
        if end == "lapsed":
            enrol.renew(made.identity("alice"), authority=made.authority, now_ms=now_ms())
            await run_once(made.authority, broker.url)
            await passes(platform, broker, old, old)


async def test_without_a_grace_period_the_broker_refuses_an_old_variable(
    tmp_path: Path, platform: Platform
) -> None:
    made = aged_deployment(tmp_path, ["alice"])
    value = value_of(made, "alice")
    made.authority.enrol(lambda before: structs.replace(before, grace_days=0))
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        assert "no grace period" in await refusal(platform, broker, value)


async def test_a_variable_whose_certificate_is_superseded_needs_another_export(
    tmp_path: Path, platform: Platform
) -> None:
    made = aged_deployment(tmp_path, ["alice"])
    old = value_of(made, "alice")
    assert revoke_first_certificate(made, "alice", x509.ReasonFlags.superseded) == 1
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        assert "revoked" in await refusal(platform, broker, old)
        enrol.renew(made.identity("alice"), authority=made.authority, now_ms=now_ms())
        new = value_of(made, "alice")
        await passes(platform, broker, new, new)


async def test_a_start_keeps_only_the_pins_from_before_the_export(
    tmp_path: Path, platform: Platform
) -> None:
    made = aged_deployment(tmp_path, ["alice", "bob", "carol"])
    made.load("alice").trust.trust("carol", bytes(32), now_ms())
    alice, bob = value_of(made, "alice"), value_of(made, "bob")
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        await passes(platform, broker, alice, bob)
    assert list(load_identity(None, None).trust.clients()) == ["bob", "carol"]
    platform.start(alice)
    assert list(load_identity(None, None).trust.clients()) == ["carol"]


async def test_a_variable_makes_no_key_and_no_group(tmp_path: Path, platform: Platform) -> None:
    made = aged_deployment(tmp_path, ["alice"])
    platform.start(value_of(made, "alice"))
    async with running_broker(made, on=taking_crls()) as broker:
        await run_once(made.authority, broker.url)
        async with connect(broker.url) as alice:
            for change in (alice.rotate_key, lambda: alice.groups.create("alice/team", [])):
                with pytest.raises(UsageError, match="CIPHERMQ_IDENTITY_SECRET"):
                    await change()
            assert len(list(alice.identity.keyring)) == 1
