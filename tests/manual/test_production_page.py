"""The commands of "Run CipherMQ in production" do what the page says, in at most ten steps."""

from __future__ import annotations

import re

import pytest
from machines import SET_UP, Machines, machines

from ciphermq.cli.main import run
from ciphermq.crypto.pki import dates
from ciphermq.identity.identity import Identity
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

__all__ = ["machines"]


@pytest.mark.slow
def test_the_commands_make_the_whole_set_up(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert len(SET_UP) <= 10
    for command in SET_UP:
        machines.do(command)
    (broker, receiver), root = machines.processes, machines.root
    enabled = re.findall(r"enable --now (\S+)", (root / "systemctl").read_text())
    assert enabled == ["ciphermq", "ciphermq-renewal.timer"]
    timer = machines.start_unit("ciphermq-renewal")
    assert timer.wait(TIMEOUT) == 0, timer.output
    broker.wait_for("key registered", TIMEOUT)

    for command in SET_UP[-3:-1]:
        machines.do(command.replace("billing", "shop"))
    assert not list((root / "ca").glob("ciphermq/identities/*/sealing/*"))
    mount = root / "app/shop/identity"
    before = {path: path.read_bytes() for path in mount.iterdir()}
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(root / "app/shop/state"))
    (root / "order").write_text("an order\n")
    assert run(["send", "billing", str(root / "order"), "--identity", str(mount)]) == 0
    receiver.wait_for("an order", TIMEOUT)
    assert {path: path.read_bytes() for path in mount.iterdir()} == before

    shop = Identity.load(mount)
    (crl,) = shop.verifier.revocation_lists
    lives = [dates.validity_ms(shop.certificate), (crl.this_update_ms, crl.next_update_ms)]
    assert [round((end - begin) / dates.DAY_MS) for begin, end in lives] == [30, 7]
    assert f"CRL {crl.number}," in timer.output
    assert shop.verifier.renews
    assert shop.scheduled_keys is not None
