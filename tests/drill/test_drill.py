"""One short drill, and proof that each of its checks can fail."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from drill import checks
from drill.machines import Site
from drill.rounds import ON_ONE_BROKER, play, unexpected_exits
from drill.shop import SECRET, running
from drill.variants import Variant
from drill.waiting import until
from support.user.pages import commands, section

pytestmark = pytest.mark.extended


@pytest.fixture
def site() -> Iterator[Site]:
    # PostgreSQL's user can't enter pytest's directories.
    with tempfile.TemporaryDirectory(prefix="drill-") as directory:
        yield Site(Path(directory))


def test_a_services_exit_fails_a_round_unless_an_event_explains_it() -> None:
    exits = {"broker-1": 1, "billing-3": 2}
    assert unexpected_exits(exits, ["cut-server"]) == ["billing-3 exited 2× in place of waiting"]
    assert not unexpected_exits(exits, ["kill-broker", "hung-handler"])


@pytest.mark.slow
@pytest.mark.timeout(500)
async def test_the_shop_outlasts_two_kills_and_the_checks_notice_damage(site: Site) -> None:
    async with running(site) as shop:
        outcome = await play(shop, ["kill-broker", "kill-billing"], seed=3, speed=5)
        assert not outcome.failures

        lost, doubled, forgotten = sorted(shop.confirmed)[:3]
        for service, statement in (
            ("billing", f"DELETE FROM invoices WHERE order_id = {lost}"),
            ("billing", f"INSERT INTO invoices SELECT * FROM invoices WHERE order_id = {doubled}"),
            ("shipping", f"DELETE FROM forecasts WHERE order_id = {lost}"),
            ("shop", f"DELETE FROM orders WHERE id = {forgotten}"),
        ):
            await shop.database.primary.execute(statement, service)
        assert set((await checks.effects(shop))[0]) >= {
            f"order {lost} has 0 invoices, and the Outbox says done",
            f"order {lost} has 0 forecasts, and the Outbox says done",
            f"order {doubled} has 2 invoices",
            f"order {forgotten} was confirmed and is gone",
            f"order {forgotten} has 1 invoices, but shop has not committed it",
        }

        (leak := site.root / "broker/server/leak").write_bytes(b"\0\xff" + SECRET.encode())
        assert await checks.plaintext(shop) == [f"{leak} has plaintext"]

        (site.root / "ca/note").write_text("hello")
        await shop.operate("ciphermq send billing note --identity reports")
        await until(lambda: checks.dead_letters(shop), "the refusal of that sender")

        async def alerts_of_the_pause() -> bool:
            return any("CipherMQQueuePaused" in each for each in await checks.alerts(shop))

        await shop.operate("ciphermq queues pause billing")
        await until(alerts_of_the_pause, "the alert")


def test_the_only_right_entries_are_each_booking_once_and_in_order() -> None:
    histories = [each for length in range(5) for each in product((1, 2, 3, 4), repeat=length)]
    for history in histories:
        entries = [(7, number, earlier) for earlier, number in enumerate(history)]
        assert bool(checks.wrong_entries({7: 3}, entries)) == (history != (1, 2, 3))
    assert checks.wrong_entries({7: 2}, [(7, 1, 0), (7, 2, 0)])  # both at the same time
    assert checks.wrong_entries({}, [(7, 1, 0)])


def test_a_variant_gives_every_handler_its_batch(tmp_path: Path) -> None:
    Variant(batch=64, keys=50).write_code(tmp_path / "code")
    for name in ("shop", "billing", "shipping", "ledger"):
        compile(code := (tmp_path / f"code/{name}.py").read_text(), name, "exec")
        assert code.count(".handler(") == code.count("batch=64") > 0


EVENT_OF_PROCEDURE = {
    "Why is my queue stuck?": "pause",
    "Dead letters": "redrive",
    "The disk is lost": "lost-broker-disk",
    "The receiver's database": "restore-a-service-database",
    "The sender's database": "restore-a-service-database-sender",
    "A stolen client key": "stolen-client-key",
    "A stolen broker": "stolen-broker",
    "A clock was wrong": "wrong-clock",
    "Restore the CA from a backup": "restore-the-ca",
}
NOT_DRILLED = {
    "The disk is full",
    "Repair a damaged journal",
    "When data is missing",
    "Change a key",
    "Without a broker",
    "A leaked variable",
    "A stolen CA",
    "A certificate has expired",
    "A passphrase is lost",
    "A client's private key is lost",
}
"""The procedures that other tests follow, without the shop's traffic."""


def test_each_procedure_with_commands_has_an_event_or_is_listed_as_not_drilled() -> None:
    names = ("queues", "broker-data", "service-database", "keys", "certificates")
    procedures = {
        heading
        for page in (f"runbooks/{name}" for name in names)
        for heading in re.findall(r"(?m)^## (.*)", section(page))
        if commands(page, heading, subsections=True)
    }
    assert procedures == {*EVENT_OF_PROCEDURE, *NOT_DRILLED}
    assert set(EVENT_OF_PROCEDURE.values()) <= set(ON_ONE_BROKER)
