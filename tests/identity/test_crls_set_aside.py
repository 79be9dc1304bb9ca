"""A revocation that is only set aside reaches clients, and a CA from a backup."""

from __future__ import annotations

import os
import shutil

import pytest

from ciphermq import connect
from ciphermq.client.connection import broker_crls
from ciphermq.client.renewal.renewal_agent import run_once
from ciphermq.crypto.pki.authority import Authority
from ciphermq.errors import MalformedFrame, ResourceLimit
from support.queues.broker import running_broker
from support.security.self_renewal import ago, enrolled_deployment, taking_crls

pytestmark = pytest.mark.extended


@pytest.fixture
def made(tmp_path):
    return enrolled_deployment(tmp_path, ["alice"], days_ago=3)


@pytest.fixture
def restored(made, tmp_path):
    return Authority.open(shutil.copytree(made.ca_dir, tmp_path / "backup"), None)


@pytest.mark.parametrize("days_old", [2, -2], ids=["earlier", "postdated"])
async def test_the_next_crl_of_a_restored_ca_has_what_the_broker_has_set_aside(
    made, restored, days_old
):
    async with running_broker(made, on=taking_crls()) as broker:
        tls = broker.server._tls
        await tls.adopt([made.authority.issue_crl(now_ms=ago(days_old), revoke=[77])])
        await tls.adopt([twin := restored.issue_crl(now_ms=ago(1), revoke=[1])])
        assert tls.verifier().revocation_lists[0].der == twin.der
        async with connect(broker.url, identity=made.load("alice")):
            assert made.load("alice").verifier.revocation_lists[0].serials == {1, 77}
        run = await run_once(restored, broker.url)
        (in_use,) = tls.verifier().revocation_lists
    assert (run.failures, run.crl.serials) == ({}, {1, 77})
    assert in_use.ders == [restored.revocation_list().der]


async def test_a_client_hands_over_the_crl_whose_number_was_issued_again(made, restored):
    alice = made.load("alice")
    alice.install_crl(made.authority.issue_crl(now_ms=ago(2), revoke=[77]).der)
    async with running_broker(made, on=taking_crls()) as broker:
        await broker.server._tls.adopt([restored.issue_crl(now_ms=ago(1), revoke=[1])])
        async with connect(broker.url, identity=alice) as client:
            await client._context.crls.fetch()
        assert (await run_once(restored, broker.url)).crl.serials == {1, 77}


async def test_a_repeated_crl_ends_the_fetch():
    async def request(kind, known):
        return b"the one in use"

    assert await broker_crls.fetch_all(request) == [b"the one in use"]


@pytest.mark.parametrize(("answer", "error"), [(os.urandom, ResourceLimit), (int, MalformedFrame)])
async def test_endless_or_malformed_answers_are_refused(answer, error):
    async def request(kind, known):
        return answer(16)

    with pytest.raises(error):
        await broker_crls.fetch_all(request)
