"""The list of a client's maintenance jobs."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.alerts import key_service_checks
from ciphermq.client.context import ClientContext
from ciphermq.client.groups import Groups
from ciphermq.client.maintenance import Job, Schedule, Trigger
from ciphermq.crypto.pki import dates, names
from ciphermq.identity.identity import Identity

_CHECKS_IN_A_LIFETIME: Final = 12

_user_log = get_logger("client.connection")
"""The logger whose messages the command line shows to the user."""


def schedule_of(context: ClientContext, groups: Groups) -> Schedule:
    """Return the maintenance that this client needs."""
    identity = context.identity
    start, change, hourly = Trigger.START, Trigger.CHANGE, Trigger.HOURLY
    jobs = [
        Job("reload files", hourly, partial(in_thread, context.refresh), needs_broker=False),
        Job("compare clocks", hourly, partial(_compare_clocks, context)),
        Job("exchange CRLs", hourly, partial(_exchange_crls, context)),
        Job("renew certificate", start | change | hourly, partial(_renew, context)),
        Job("warn of expiry", Trigger.DAILY, partial(in_thread, context.warn), needs_broker=False),
        Job("warn of late renewal", start | Trigger.DAILY, partial(_warn_if_late, identity)),
        Job("record audit head", hourly, partial(_record_audit_head, context)),
        Job("renew key record", hourly, context.registration.renew),
        Job("restore key record", change, context.registration.renew_after_new_crl),
        *(
            Job("check key service", hourly, check, needs_broker=False)
            for check in key_service_checks(context.alerts, identity.key_commands)
        ),
        Job("renew due groups", start, partial(_renew_due_groups, context, groups)),
        Job("renew groups", change | hourly, groups.keep),
        Job("warn of missing groups", Trigger.DAILY, groups.warn_of_missing),
        Job("present certificate", hourly, partial(_reconnect_if_renewed, context)),
    ]
    if identity.settings.dedicated_issuer:
        jobs.append(Job("check broker's expiry", hourly, partial(_leave_expired_broker, context)))
    if (keys := identity.scheduled_keys) is not None:
        from ciphermq.client.rotation.retention import KeyRetention

        retention = KeyRetention(context, keys)
        delete, enforce = retention.check, retention.check_without_broker
        jobs.append(Job("delete old keys", start | hourly, delete, needs_broker=False))
        jobs.append(Job("enforce hard limit", Trigger.EARLY_CLOSE, enforce, needs_broker=False))
    watches = [context.crls.watch]
    if identity.directory.mounted:
        from ciphermq.client.connection.mount_watch import MountWatch

        watches.append(MountWatch(identity, context.alerts, partial(_publish_files, context)).run)
    return Schedule(jobs, partial(_longest_interval, identity), watches)


def _longest_interval(identity: Identity) -> float:
    """Return the most seconds allowed between two runs of the hourly jobs.

    With the setting `dedicated_issuer`, an external CA may replace the identity's certificate
    several times an hour. The interval is then a fraction of the certificate's lifetime.
    """
    if not identity.settings.dedicated_issuer:
        return math.inf
    begin_ms, end_ms = dates.validity_ms(identity.certificate)
    return max(1.0, (end_ms - begin_ms) / 1000 / _CHECKS_IN_A_LIFETIME)


async def _compare_clocks(context: ClientContext) -> None:
    """Read the broker's clock again if ours has jumped, because the following jobs rely on it."""
    await context.connected()
    await context.connection.compare_clocks(context.timeouts.request)


async def _exchange_crls(context: ClientContext) -> None:
    connection = await context.connected()
    await context.crls.send_newer(connection)
    await context.crls.fetch(connection)


async def _renew(context: ClientContext) -> None:
    """Renew the certificate if that is due, and then sign a new key record with it."""
    if context.identity.verifier.renews and await context.renewal.renew(await context.connected()):
        await context.registration.renew()


async def _warn_if_late(identity: Identity) -> None:
    """Warn of certificates and CRLs that still expire soon, although they should renew
    automatically.
    """
    if identity.verifier.renews:
        own = await in_thread(identity.directory.certificate_warnings, now_ms())
        crls = [crl.warning(now_ms()) for crl in identity.verifier.revocation_lists]
        for warning in filter(None, [*own, *crls]):
            _user_log.warning(warning)


async def _record_audit_head(context: ClientContext) -> None:
    await context.witness.refresh(await context.connected())


async def _renew_due_groups(context: ClientContext, groups: Groups) -> None:
    """Renew the records of this client's groups that are due.

    If the broker reports that it has lost records, compare every group with the broker's copy.
    """
    connection = await context.connected()
    await groups.keep(starting=not connection.hello.awaits_records)
    if connection.hello.owned_groups and connection.hello.owned_groups > len(await groups.names()):
        await groups.warn_of_missing()


async def _reconnect_if_renewed(context: ClientContext) -> None:
    """Reconnect with a renewed certificate, so that the broker doesn't warn about the former one.

    A client that receives messages normally doesn't reconnect, because that could cause
    redeliveries, and the broker sees the new certificate in the client's key record anyway. With
    the setting `dedicated_issuer` every client must reconnect, because the broker then closes a
    connection when its certificate expires.
    """
    identity, connection = context.identity, await context.connected()
    record_shows_it = context.registration.receives and not identity.settings.signs_on_token
    needed = identity.verifier.dedicated or (identity.verifier.renews and not record_shows_it)
    if needed and identity.certificate != context.presented:
        connection.replacing = True
        context.connection.replace(connection)


async def _leave_expired_broker(context: ClientContext) -> None:
    """Replace the connection if the broker's certificate has expired, since a thief may have its
    key.
    """
    connection = await context.connected()
    if connection.transport is None:
        return
    if now_ms() < dates.validity_ms(names.load(connection.transport.peer_certificate))[1]:
        return
    connection.replacing = True
    context.connection.replace(connection)
    # Normally the old connection is closed once the new one is open. But the server may be an
    # impostor with the stolen, expired key, who would never let the new connection succeed. So we
    # also close the old connection after a timeout.
    asyncio.get_running_loop().call_later(
        context.timeouts.close, connection.close, "the broker's certificate has expired"
    )


async def _publish_files(context: ClientContext) -> None:
    """Send the broker the new CRL and key record, after the identity's mount was updated."""
    context.maintenance.note_change()
    await context.crls.send_newer(await context.connected())
    await context.registration.renew()
