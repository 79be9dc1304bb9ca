"""What works while two CAs are trusted, as during the replacement of a CA."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq.client.renewal.renewal_agent import run_once
from support.queues.broker import running_broker
from support.security.self_renewal import ago, enrolled_deployment, taking_crls

pytestmark = pytest.mark.extended


async def test_clients_get_both_crls_but_only_the_brokers_own_ca_can_renew(tmp_path: Path) -> None:
    old = enrolled_deployment(tmp_path / "old", ["alice"], days_ago=3)
    new = enrolled_deployment(tmp_path / "new", ["bob"], days_ago=3)
    for directory in (old.server_dir, old.identity("alice")):
        for name in ("ca.crt", "crl.pem"):
            with (directory / name).open("ab") as file:
                file.write((new.ca_dir / name).read_bytes())
    async with running_broker(old, on=taking_crls()) as broker:
        lower = new.authority.issue_crl(now_ms=ago(1), revoke=[77])
        await broker.server._tls.adopt([lower])
        old.authority.issue_crl(now_ms=ago(1))
        run = await run_once(old.authority, broker.url)
        assert run.failures == {}
        assert run.crl.number > lower.number
        async with connect(broker.url, identity=old.load("alice")) as alice:
            crls = alice.identity.verifier.revocation_lists
            assert {each.der for each in crls} == {run.crl.der, lower.der}
        run = await run_once(new.authority, broker.url)
        assert not run.published
        assert "certificate" in run.failures[broker.url]
