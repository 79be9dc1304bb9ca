"""A quantum computer gives its owner every elliptic-curve private key, and no ML-KEM key."""

from __future__ import annotations

import pytest

from ciphermq import Client
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.protocol.suites import Suite
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import Join, group_keys, intercept, keys_in, opens

pytestmark = pytest.mark.extended


def computed(keys: list[FileOpener]) -> list[FileOpener]:
    """The classical keys, and the X25519 half of each hybrid one: alone, and with a guess."""
    found = [key for key in keys if key.suite is not Suite.MLKEM768_X25519]
    for key in keys:
        if key.suite is Suite.MLKEM768_X25519:
            half = key.private_bytes()[64:]
            found += [FileOpener(Suite.X25519, half), FileOpener(key.suite, bytes(64) + half)]
    return found


async def test_cant_read_content_that_was_sealed_with_the_default_suite(
    deployment: Deployment, broker: Broker, join: Join, alice: Client, bob: Client
) -> None:
    record = await bob.groups.create("bob/jobs")
    assert record.member("bob").secret.suite is Suite.MLKEM768_X25519
    keys = [*keys_in(deployment.home), *group_keys(bob, record)]
    for to in ("bob", "bob/jobs"):
        sealed = await intercept(broker, alice, to)
        assert opens(sealed, keys)
        assert not opens(sealed, computed(keys))
    deployment.suite = Suite.X25519
    path = deployment.add("carol")
    await (await join("carol")).register_key()
    assert opens(await intercept(broker, alice, "carol"), computed(keys_in(path)))
