"""The CA's operator, who renews certificates and revokes one while messages flow."""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common import disk
from ciphermq._common.clock import now_ms
from ciphermq.client.identity import enrol
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from simulation.plan import CLIENTS, REVOKED
from simulation.world import World

RELOAD: Final = 0.25
"""Seconds between the broker's looks at its CRL."""
_GRACE: Final = 1.0
"""Seconds until the broker must have shut the revoked client out."""


async def renew_certificates(world: World) -> None:
    """Give some clients new certificates for their keys."""
    choices, deployment = world.scheduler.random("renewals"), world.deployment
    for name in choices.sample([each for each in CLIENTS if each != REVOKED], 2):
        await asyncio.sleep(choices.uniform(0, world.plan.seconds / 2))
        enrol.renew(deployment.identity(name), authority=deployment.authority, now_ms=now_ms())
        world.happened("renewed a certificate", name)


async def revoke_a_client(world: World) -> None:
    """Revoke a client's certificate, and give the new CRL to the broker only."""
    deployment = world.deployment
    await asyncio.sleep(world.scheduler.random("revocation").uniform(0, world.plan.seconds / 3))
    serials = [each.certificate.serial_number for each in deployment.authority.issued_to(REVOKED)]
    deployment.authority.issue_crl(now_ms=now_ms(), revoke=serials)
    crl = (deployment.ca_dir / REVOCATION_LIST).read_bytes()
    disk.write_file(deployment.server_dir / REVOCATION_LIST, crl, mode=disk.PUBLIC, replace=True)
    world.happened("revoked a certificate", REVOKED)
    await asyncio.sleep(_GRACE)
    world.revoked = True
