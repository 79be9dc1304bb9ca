"""Copies of an identity with an earlier and a later certificate key register their records."""

from __future__ import annotations

import asyncio
import shutil
import sys
from itertools import product

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import structs

from ciphermq import connect
from ciphermq._common import disk
from ciphermq.cli.main import run
from ciphermq.client.connection import crl_updates
from ciphermq.crypto import group_records
from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.errors import CertificateKeyChanged, PreconditionFailed
from ciphermq.identity import files
from ciphermq.identity.identity import Identity
from ciphermq.protocol import grouprecord, keyrecord
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.signedrecord import MAX_VERSION
from ciphermq.server.monitoring.metrics import client_alerts
from support.queues.deployment import now_ms
from support.released import environment
from support.security.replaced_keys import change_key, copy_of, key_of, signing_key
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

HOUR_MS = 3_600_000

RELEASED_WORKER = """
import asyncio, contextlib, sys
import ciphermq, ciphermq.errors

async def main():
    for _ in range(2):
        async with ciphermq.connect(sys.argv[1], identity=sys.argv[2]) as client:
            await client.register_key()
            with contextlib.suppress(ciphermq.errors.WaitTimeout):
                async with client.receiver(timeout=0.2) as receiver:
                    await receiver.next()
            await client.register_key()

asyncio.run(main())
"""


@pytest.fixture(params=["scheduled", "unscheduled"])
def schedule(request, deployment):
    """Run the test with and without a schedule for bob's sealing keys."""
    choice = "--off" if request.param == "unscheduled" else "--every=1d"
    run(["keys", "schedule", choice, "--identity", str(deployment.identity("bob"))])
    assert (deployment.load("bob").scheduled_keys is None) == (request.param == "unscheduled")


async def register(url, identity):
    """Register a newly signed record, as a worker does that starts from a variable."""
    identity.make_key_record(now_ms())
    async with connect(url, identity=identity, wait=TIMEOUT) as client:
        return signing_key(await client.register_key())


async def put(url, identity, record):
    """Send a record without looking at the broker's record first."""
    async with connect(url, identity=identity) as client:
        return await client._context.request(frames.KeyPut, record=record)


async def stored_key(broker):
    return signing_key(await broker.catalog.get_key("bob"))


def alerts(broker):
    return dict(client_alerts(broker.server.context, names=True))


async def run_released_worker(source, url, identity):
    words = "-c", RELEASED_WORKER, url, identity.path
    worker = await asyncio.create_subprocess_exec(sys.executable, *words, env=environment(source))
    try:
        assert await asyncio.wait_for(worker.wait(), TIMEOUT) == 0
    finally:
        if worker.returncode is None:
            worker.kill()
            await worker.wait()


# --- today's clients and broker -------------------------------------------------------------------


@pytest.mark.parametrize("lost", [False, True])
@pytest.mark.parametrize("first", list(product(["old", "new"], repeat=2)), ids="-".join)
async def test_the_later_key_stays_in_whichever_order_the_copies_start(
    broker, deployment, tmp_path, schedule, lost, first
):
    old, new = change_key(deployment, tmp_path, lost=lost)
    copies, current = {"old": old, "new": new}, old
    for number, name in enumerate([*first, "new", "old", "old", "new"]):
        # Workers that keep their state alternate with workers that start afresh.
        copy = copies[name] if number % 2 else copy_of(copies[name].path, tmp_path / str(number))
        current = new if name == "new" else current
        assert await register(broker.url, copy) == key_of(current)
        assert await stored_key(broker) == key_of(current)


async def test_the_broker_ignores_versions_between_two_keys(broker, deployment, tmp_path):
    old, new = change_key(deployment, tmp_path)
    highest = old.make_key_record(now_ms(), after=MAX_VERSION - 1)
    assert await put(broker.url, old, highest) is None
    for _ in range(2):
        assert await register(broker.url, new) == key_of(new)
        kept = await put(broker.url, old, highest)
        assert kept == await broker.catalog.get_key("bob") == new.key_record(now_ms())
    assert keyrecord.parse(kept).record.version < now_ms() + HOUR_MS


async def test_a_replaced_copy_warns_once_and_names_the_later_certificate(
    broker, deployment, tmp_path, caplog
):
    old, new = change_key(deployment, tmp_path)
    await register(broker.url, new)
    async with connect(broker.url, identity=old) as client:
        await client.register_key()
        # Without its inbox, the client learns of the later key only from the answer to KEY_PUT.
        await broker.engine.delete_queue("bob")
        assert signing_key(await client.register_key()) == key_of(new)
    assert broker.engine.queue("bob") is not None
    assert caplog.text.count(names.format_serial(new.certificate.serial_number)) == 1


async def test_only_the_replaced_copy_raises_an_alert(broker, deployment, tmp_path):
    old, new = change_key(deployment, tmp_path)
    async with connect(broker.url, identity=new) as current:
        await current.register_key()
        assert not alerts(broker)
        async with connect(broker.url, identity=old) as replaced:
            await replaced.register_key()
            assert alerts(broker) == {("replaced_key", "bob"): 1}


@pytest.mark.parametrize("has_seen", ["nothing", "the later key", "another old worker"])
async def test_a_replaced_copy_sends_to_its_own_name_with_its_own_key(
    broker, deployment, tmp_path, has_seen
):
    old, new = change_key(deployment, tmp_path)
    old.key_record(now_ms())
    if has_seen == "the later key":
        old.accept(new.key_record(now_ms()), "bob", now_ms())
    elif has_seen == "another old worker":
        other = copy_of(old.path, tmp_path / "other")
        old.accept(other.make_key_record(now_ms()), "bob", now_ms())
    await register(broker.url, new)
    for reader in (old, new):
        async with asyncio.timeout(TIMEOUT), connect(broker.url, identity=old) as client:
            await client.sender("bob").send("a job")
        async with connect(broker.url, identity=reader) as client, client.receiver() as receiver:
            message = await asyncio.wait_for(anext(receiver), TIMEOUT)
            assert message.text == "a job"
            message.ack()


async def test_an_earlier_key_returns_when_the_later_key_is_revoked(
    broker, deployment, tmp_path, monkeypatch
):
    monkeypatch.setattr(crl_updates, "CRL_POLL", 0.02)
    old, new = change_key(deployment, tmp_path)
    await put(broker.url, new, new.make_key_record(now_ms(), after=MAX_VERSION - 1))
    async with connect(broker.url, identity=old) as worker:
        assert signing_key(await worker.register_key()) == key_of(new)
        deployment.authority.issue_crl(now_ms=now_ms(), revoke=[new.certificate.serial_number])
        crl = (deployment.ca_dir / REVOCATION_LIST).read_bytes()
        disk.write_file(deployment.server_dir / REVOCATION_LIST, crl, replace=True)
        broker.server.reread()
        await until_async(lambda: worker._context.registration.replaced_by is None)
        await until_async(lambda: not alerts(broker))
    assert await stored_key(broker) == key_of(old)


@pytest.mark.parametrize("expired", ["certificate", "record"])
async def test_a_later_key_counts_until_its_certificate_expires(
    broker, deployment, tmp_path, expired
):
    old, new = change_key(deployment, tmp_path)
    end_ms = now_ms() + HOUR_MS
    if expired == "certificate":
        key, authority = new.certificate.public_key(), deployment.authority
        short = authority.issue_client("bob", key, now_ms=now_ms(), lifetime=3600)
        (new.path / files.CERTIFICATE).write_bytes(short.public_bytes(Encoding.PEM))
        new = Identity.load(new.path)
    record = new.keys.new_record(new.signer, "bob", now_ms(), end_ms, after=MAX_VERSION - 1)
    await put(broker.url, new, record)
    later_ms = end_ms + HOUR_MS
    await broker.server.context.keys.put("bob", old.key_record(now_ms()), later_ms)
    assert await stored_key(broker) == key_of(old if expired == "certificate" else new)


async def test_keys_renew_fails_on_a_replaced_copy(broker, deployment, tmp_path):
    old, new = change_key(deployment, tmp_path)
    for identity, fails in [(old, False), (new, False), (old, True)]:
        words = ["keys", "renew", "--identity", str(identity.path), "--url", broker.url]
        assert bool(await asyncio.to_thread(run, words)) == fails
    assert await stored_key(broker) == key_of(new)


async def test_an_earlier_key_never_replaces_the_record_of_a_group(broker, deployment, tmp_path):
    old, new = change_key(deployment, tmp_path)
    async with connect(broker.url, identity=new) as owner:
        await owner.groups.create("bob/jobs")
    stored = await broker.catalog.get_key("bob/jobs")
    said = grouprecord.parse(stored).record
    outdated = structs.replace(
        said, version=said.version + 1, certificate_sha256=old.signer.certificate_sha256
    )
    record = group_records.make(old.signer, outdated)
    with pytest.raises(PreconditionFailed):
        await broker.server.context.keys.put_group("bob/jobs", record, said.version, now_ms())
    assert await broker.catalog.get_key("bob/jobs") == stored

    crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[new.certificate.serial_number])
    await broker.server._tls.adopt([crl])
    await broker.server.context.keys.put_group("bob/jobs", record, said.version, now_ms())
    assert await broker.catalog.get_key("bob/jobs") == record


async def test_the_later_key_returns_after_a_restore(broker, deployment, tmp_path, schedule):
    old, new = change_key(deployment, tmp_path)
    await register(broker.url, old)
    await broker.stop()
    data = broker.settings.storage.directory
    backup = shutil.copytree(data, tmp_path / "backup")
    await broker.start()
    await register(broker.url, new)
    await broker.stop()
    shutil.rmtree(data)
    shutil.move(backup, data)
    await broker.start()
    # The old worker connects first, so its record has a higher version than the new worker's.
    assert await register(broker.url, old) == key_of(old)
    async with connect(broker.url, identity=new) as worker:
        await worker.register_key()
    assert await register(broker.url, old) == key_of(new)


# --- what senders are told ------------------------------------------------------------------------


@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize("reader", ["alice", "bob"])
def test_no_error_advises_trusting_a_replaced_key(deployment, tmp_path, reader, by_hand):
    old, new = change_key(deployment, tmp_path)
    sender, later_ms = deployment.load(reader), now_ms() + 10_000
    if by_hand:
        sender.trust.trust("bob", key_of(new), later_ms)
    else:
        sender.accept(new.key_record(now_ms()), "bob", later_ms)
    with pytest.raises(CertificateKeyChanged) as raised:
        sender.accept(old.key_record(now_ms()), "bob", later_ms)
    assert key_of(old).hex()[:16] not in str(raised.value).replace(" ", "").lower()


def test_the_error_for_a_later_key_gives_its_fingerprint(deployment, tmp_path):
    alice = deployment.load("alice")
    alice.accept(deployment.load("bob").key_record(now_ms()), "bob", now_ms())
    _, new = change_key(deployment, tmp_path)
    with pytest.raises(CertificateKeyChanged, match=key_of(new).hex()):
        alice.accept(new.key_record(now_ms()), "bob", now_ms())


# --- the previous release -------------------------------------------------------------------------


@pytest.mark.long
async def test_a_released_worker_whose_record_loses_keeps_running(
    broker, deployment, tmp_path, schedule, previous_release
):
    old, new = change_key(deployment, tmp_path)
    # One old worker has a record with a lower version than the new worker's, the other has none.
    restarted = copy_of(old.path, tmp_path / "restarted")
    await register(broker.url, old)
    await run_released_worker(previous_release, broker.url, new)
    for worker in (old, restarted):
        await run_released_worker(previous_release, broker.url, worker)
        assert await stored_key(broker) == key_of(new)
