"""The conformance suite for changes of keys: what holds for every kind of program with a key.

A test module subclasses `KeyChangeConformance`, and names its `Holder`. Each test follows the
manual's commands in a deployment from `init --production`, while the programs of `shop` and
`billing` run and messages wait in both directions. Only the programs' polling intervals are short.
Some tests also run a second copy of `billing`, which keeps its old files: see `second_copy`.

    make test-all ARGS="-k KeyChanges"
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import ClassVar

import pytest

from support.key_changes.holder import CLIENTS, COPY, Holder, NotSent
from support.key_changes.machines import CA, PASSPHRASE, Machines
from support.key_changes.second_copy import KINDS, Kind, SecondCopy
from support.waiting import until

_templates: dict[str, Path] = {}
"""The deployments that this process has made. Each test works on a copy."""


def _template(kind: type[Holder], factory: pytest.TempPathFactory) -> Path:
    key = kind.deployment
    if key not in _templates:
        folder = factory.mktemp("production")
        for machine in (CA, *CLIENTS):
            (folder / "due" / machine).mkdir(parents=True)
        (folder / "due" / CA / "ca.passphrase").write_text(f"{PASSPHRASE}\n")
        kind.set_up(Machines(folder / "due"), Machines(folder / "renewed"))
        _templates[key] = folder
    return _templates[key]


class Traffic:
    """Sends numbered messages, and knows which of them each client must have handled."""

    def __init__(self, holder: Holder) -> None:
        self._holder = holder
        self._expected: dict[str, list[str]] = {name: [] for name in CLIENTS}
        self._count = 0

    def send(self, sender: str, to: str, *, arrives: bool = True) -> None:
        """Send two messages. With `arrives`, the receiver must handle each exactly once."""
        for _ in range(2):
            self._count += 1
            text = f"message {self._count} from {sender}"
            self._holder.programs[sender].send(to, text)
            if arrives:
                self._expected[to].append(text)

    def check(self, *names: str) -> None:
        """Wait until these clients have handled their messages, and no others."""
        for name in names:
            expected = sorted(self._expected[name])
            until(
                lambda at=name, wanted=expected: set(wanted) <= set(self._holder.handled(at)),
                f"{name} has handled {expected}",
            )
            assert self._holder.handled(name) == expected

    def flows(self) -> None:
        """Check that `shop` and `billing` get each other's messages."""
        self.send("shop", "billing")
        self.send("billing", "shop")
        self.check("shop", "billing")

    def overlap(self) -> None:
        """Let both copies of `billing` send to `shop` and to their own name, and `shop` to them."""
        for sender in ("billing", COPY):
            self.send(sender, "shop")
            self.send(sender, "billing")
        self.send("shop", "billing")

    def hold(self, *, to_billing: bool = True, to_shop: bool = True) -> None:
        """Let messages wait in both directions. The arguments say which must arrive later."""
        self._holder.pause("shop")
        self._holder.pause("billing")
        self.send("shop", "billing", arrives=to_billing)
        self.send("billing", "shop", arrives=to_shop)

    def release(self) -> None:
        """Let the waiting messages go on, and check that they arrive."""
        self.resume()
        self.check("shop", "billing")

    def resume(self) -> None:
        """Let the waiting messages go on."""
        self._holder.resume("shop")
        self._holder.resume("billing")


class KeyChangeConformance:
    """The suite."""

    kind: ClassVar[type[Holder]]

    @pytest.fixture
    def holder(
        self,
        request: pytest.FixtureRequest,
        tmp_path: Path,
        tmp_path_factory: pytest.TempPathFactory,
        monkeypatch: pytest.MonkeyPatch,
    ) -> Iterator[Holder]:
        """A deployment that has been renewed once, unless the test asks for one that is due."""
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
        age = getattr(request, "param", "renewed")
        root = shutil.copytree(_template(self.kind, tmp_path_factory) / age, tmp_path / "machines")
        with ExitStack() as stack:
            holder = self.kind(Machines(root), monkeypatch, stack)
            self.equip(holder, request)
            holder.open()
            if age == "due":
                holder.hurry_maintenance()
            try:
                yield holder
            finally:
                for program in holder.programs.values():
                    stack.callback(program.stop)

    def equip(self, holder: Holder, request: pytest.FixtureRequest) -> None:
        """Give the holder the fixtures that it needs."""

    @pytest.fixture
    def traffic(self, holder: Holder) -> Traffic:
        """`shop` and `billing` are running, and have used each other's keys."""
        holder.start("shop", "billing")
        traffic = Traffic(holder)
        traffic.flows()
        return traffic

    @pytest.mark.parametrize("holder", ["due"], indirect=True)
    def test_a_renewal_needs_no_restart_and_loses_nothing(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        traffic.hold()
        holder.renew()
        traffic.release()
        # A test can't wait for the old certificate to expire. Its revocation has the same effect on
        # a program that has not picked up the new certificate.
        holder.revoke_old_certificates()
        traffic.flows()
        self.check_refusals(holder)

    def test_a_revoked_peer_is_shut_out_and_the_others_go_on(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        holder.start("eve")
        traffic.send("billing", "eve")
        traffic.send("eve", "billing")
        traffic.check("eve", "billing")
        traffic.hold()
        traffic.send("eve", "billing", arrives=not holder.encrypts_messages)
        holder.copy_machine("eve", "copy")
        holder.stop("eve")

        holder.revoke("eve")
        traffic.release()
        holder.check_locked_out("eve", "copy")
        if holder.encrypts_messages:
            with pytest.raises(NotSent, match="revoked"):
                traffic.send("billing", "eve")
        traffic.flows()
        self.check_refusals(holder, billing={"sender-revoked"})

    def test_a_planned_new_key_loses_nothing(self, holder: Holder, traffic: Traffic) -> None:
        traffic.hold()
        holder.copy_machine("billing", "copy")

        holder.make_planned_key()
        holder.stop("billing")
        holder.start("billing")
        traffic.release()
        holder.revoke_old_certificates()
        holder.check_locked_out("billing", "copy")
        traffic.flows()
        self.check_new_keys(holder)
        self.check_refusals(holder)

    def test_a_stolen_key_is_locked_out_and_its_owner_goes_on(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        # Whatever the stolen key has signed may be the thief's, so `shop` must refuse it.
        traffic.hold(to_shop=not holder.encrypts_messages)
        holder.copy_machine("billing", "copy")

        holder.stop("billing")
        holder.revoke("billing")
        holder.replace_stolen_key()
        traffic.release()
        holder.check_locked_out("billing", "copy")
        traffic.flows()
        self.check_new_keys(holder)
        self.check_refusals(holder, shop={"sender-revoked"})

    def test_a_lost_key_costs_only_the_messages_that_it_had_to_open(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        traffic.hold(to_billing=holder.has_receipts or not holder.encrypts_messages)
        holder.copy_machine("billing", "copy")  # the lost key turns up again later
        holder.stop("billing")

        holder.replace_lost_key()
        traffic.release()
        holder.revoke_lost_key()
        holder.check_locked_out("billing", "copy")
        traffic.flows()
        self.check_refusals(holder, billing={"unknown-key"})

    @pytest.mark.parametrize("kind", KINDS)
    @pytest.mark.parametrize("holder", ["due"], indirect=True)
    def test_a_second_copy_works_through_a_renewal(
        self, holder: Holder, traffic: Traffic, kind: Kind
    ) -> None:
        second = SecondCopy(holder, kind)
        traffic.hold()
        holder.renew()
        second.deployed()
        traffic.release()
        second.step()
        traffic.overlap()
        traffic.check("shop", "billing")

        holder.stop("billing")
        traffic.send("shop", "billing")
        traffic.check("billing")
        holder.start("billing")
        second.step()
        holder.stop(COPY)
        holder.await_empty_queues()
        holder.revoke_old_certificates()
        traffic.flows()
        self.check_refusals(holder)

    @pytest.mark.parametrize("kind", KINDS)
    def test_a_planned_new_key_loses_nothing_beside_a_copy_with_the_old_key(
        self, holder: Holder, traffic: Traffic, kind: Kind, caplog: pytest.LogCaptureFixture
    ) -> None:
        second = SecondCopy(holder, kind)
        traffic.hold()
        holder.stop("billing")
        holder.make_planned_key()
        second.step()
        holder.start("billing")
        second.deployed()
        traffic.release()
        second.step()

        # Without the new program, the copy gets every message, and relays the Outbox.
        holder.stop("billing")
        traffic.send("shop", "billing")
        holder.await_delivery_to_copy()
        second.step()
        holder.start("billing")
        traffic.overlap()
        holder.stop(COPY)  # this raises the error of a program that has ended by itself
        traffic.check("shop", "billing")
        self.check_refusals(holder)
        self.check_no_advice_to_discard(holder, caplog)

        holder.await_empty_queues()
        holder.revoke_old_certificates()
        holder.check_locked_out("billing", COPY)
        traffic.flows()
        self.check_refusals(holder)

    def test_a_lost_key_that_turns_up_and_starts_takes_nothing_over(
        self, holder: Holder, traffic: Traffic
    ) -> None:
        second = SecondCopy(holder, "late")
        holder.await_empty_queues()
        holder.stop("billing")
        holder.replace_lost_key()
        second.deployed()

        holder.stop("billing")
        traffic.send("shop", "billing")
        holder.await_delivery_to_copy()
        holder.stop(COPY)
        holder.start("billing")
        traffic.flows()
        self.check_refusals(holder)

    def check_no_advice_to_discard(self, holder: Holder, caplog: pytest.LogCaptureFixture) -> None:
        """Check that neither this process nor the copy's has suggested giving a message up."""
        logs = [caplog.text, *map(Path.read_text, (holder.machines.root / COPY).glob("*.log"))]
        assert re.findall(r".*\b(?:discard|outbox cancel|reject the)\b.*", "".join(logs)) == []

    def check_new_keys(self, holder: Holder) -> None:
        """Check that the machine `copy` has neither of the keys that `billing` has now."""
        new, old = holder.load("billing"), holder.load("billing", "copy")
        assert new.certificate.public_key() != old.certificate.public_key()
        assert new.current_key.key_id not in old.keyring

    def check_refusals(self, holder: Holder, **codes: set[str]) -> None:
        """Check that `shop` and `billing` have refused messages for these reasons only."""
        for name in ("shop", "billing"):
            expected = codes.get(name, set()) if holder.encrypts_messages else set()
            until(
                lambda at=name, wanted=expected: wanted <= holder.refusals(at),
                f"{name} has refused {expected}",
            )
            assert holder.refusals(name) == expected
