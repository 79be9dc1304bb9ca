"""Events for which there is a runbook. The commands are read from its page.

One operator follows one runbook at a time. What a page says in prose, such as "stop the service
first", is written out here.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
from collections.abc import Iterable
from functools import partial
from random import Random

from drill import outages
from drill.machines import RETIRED, REVOKED, SERVICES
from drill.shop import Shop
from drill.waiting import DrillFailed, until
from support.user import runbooks


async def stolen_client_key(shop: Shop, _: Random, *, has_files: bool) -> None:
    """Revoke billing's key, make a new one, and confirm it at the other two services."""
    shop.expected |= {"sender-revoked", *(() if has_files else ("unknown-key", "rejected"))}
    page = "runbooks/keys"
    revoke = runbooks.commands(page, "Revoke the key")
    if has_files:
        make_key = runbooks.commands(page, "On three machines")
    else:
        make_key = runbooks.commands(page, "If its directories are gone")
    (trust,) = runbooks.commands(page, "Confirm the key at each sender")
    async with shop.locks["operator"], shop.locks["billing"]:
        with shop.held(*shop.units["billing"]):
            for unit in shop.units["billing"]:
                await shop.order()
                await unit.stop()
            if not has_files:
                shutil.rmtree(shop.site.root / "app/billing")
            await _follow(shop, revoke)
            for unit in (*shop.units["shop"], *shop.units["shipping"]):
                with shop.held(unit):
                    await unit.stop()
            fingerprint = await _follow(shop, make_key)
        await shop.clocks.sleep(15)
        await _follow(shop, [trust, trust.replace("shop", "shipping")], fingerprint)


async def lost_broker(page: str, heading: str, shop: Shop, _: Random) -> None:
    """Back the broker up, take its disk away a little later, and set up another."""
    # Another event could wait for the operator while it keeps billing from rejecting the order.
    loses_a_dead_letter = len(shop.events) == 1
    machine, (unit,) = shop.site.root / "broker", shop.units["broker"]
    commands = runbooks.commands(page, heading)
    start = 1 + next(index for index, each in enumerate(commands) if "service install" in each)
    async with shop.locks["operator"]:
        shutil.rmtree(machine / "backups/broker", ignore_errors=True)
        await shop.operate(
            "ssh queue.example.org ciphermq backup /etc/ciphermq/server /var/backups/broker"
        )
        if loses_a_dead_letter:
            await outages.reject_an_order(shop)
        # Confirmed orders must be on the disk that is lost.
        await shop.operate("ciphermq queues pause billing")
        await shop.clocks.sleep(10)
        with shop.held(unit):
            unit.kill()
            shutil.move(machine / "server", tempfile.mkdtemp(prefix="lost-", dir=machine))
            shutil.rmtree(machine / "units", ignore_errors=True)
            await _follow(shop, commands[:start])
        await _follow(shop, commands[start:])
    await shop.wait_until_ready()
    await shop.wait_for_business()
    recovered = [await _recover_rejected(shop, sender) for sender in SERVICES]
    if loses_a_dead_letter and not any(recovered):
        raise DrillFailed("no Outbox lists the rejected order")


async def _recover_rejected(shop: Shop, sender: str) -> int:
    """Send a service's rejected messages again, redrive them, and return their number."""
    steps = runbooks.steps("runbooks/broker-data", "Rejected messages")
    url = shop.database.url(sender)
    listing, retry, redrive = (each.replace("DATABASE", url) for each in steps)
    rejected = json.loads(await shop.operate(f"{listing} --json"))
    await shop.operate(retry)

    def have_receipts() -> bool:
        with shop.outbox(sender) as outbox:
            states = {outbox.state(each["message_id"]).status for each in rejected}
        return not states & {"waiting", "sent"}

    if rejected:
        await until(partial(asyncio.to_thread, have_receipts), f"the new receipts of {sender}")
    # The runbook redrives single messages to spare cancelled ones, but the drill cancels none.
    for queue in {each["queue"] for each in rejected}:
        await shop.operate(redrive.replace("QUEUE ID --identity TO", queue))
    return len(rejected)


async def restore_the_ca(shop: Shop, _: Random) -> None:
    """Lose the CA after a revocation that its backup doesn't have."""
    async with shop.locks["operator"]:
        before = [
            "rsync -a ciphermq /var/backups",
            f"ciphermq ca revoke {REVOKED} --passphrase-file ca.passphrase",
            "ciphermq ca renew --passphrase-file ca.passphrase",
            "rm -rf ciphermq",
        ]
        written = runbooks.commands("runbooks/certificates", "Restore the CA from a backup")
        commands = [each.replace("shop", REVOKED) for each in written]
        await _follow(shop, [*before, *commands])
    await shop.next_hour()


async def retire_a_service(shop: Shop, _: Random) -> None:
    """Remove a fourth service, which gives the others a new CRL."""
    async with shop.locks["operator"]:
        await shop.operate(f"ciphermq queues declare {RETIRED}")
        commands = runbooks.commands("security/identities", "Retire a service")
        await _follow(shop, [each.replace("billing", RETIRED) for each in commands])
    await shop.next_hour()


async def _follow(shop: Shop, commands: Iterable[str], fingerprint: str = "") -> str:
    """Run commands, and return the last fingerprint that they have printed."""
    for command in commands:
        output = await shop.operate(command.replace("FINGERPRINT", fingerprint))
        fingerprint = runbooks.fingerprint_in(output) or fingerprint
    return fingerprint
