"""What the CA's operator does, with the functions behind `ciphermq ca` and `ciphermq identity`."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from cryptography import x509
from msgspec import structs

from ciphermq._common import disk
from ciphermq._common.clock import now_ms
from ciphermq.client.renewal import renewal_agent
from ciphermq.crypto.pki import crl_file, dates
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.enrolment import Enrolment
from ciphermq.crypto.pki.verify import key_sha256
from ciphermq.deployment import DEFAULT_HOSTS, SERVER_CERTIFICATE, renew_server
from ciphermq.identity import enrol, files
from ciphermq.identity.trust import TrustFile
from simulation.runtime.network import ADDRESS

if TYPE_CHECKING:
    from simulation.world import World


class CopiedCrl(NamedTuple):
    """A CRL that was put into the broker's directory."""

    crl: RevocationList
    at: float


class CaOperator:
    """Has the CA, and can reach every machine's files. Call it in the operator's process."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.copied: list[CopiedCrl] = []
        self.revoked: dict[int, int] = {}
        """By serial number, the first CRL that lists a certificate."""

    def revoke(self, serials: Collection[int]) -> RevocationList:
        """Issue the next CRL, and give it to nobody."""
        crl = self._world.deployment.authority.issue_crl(now_ms=now_ms(), revoke=serials)
        self.revoked = dict.fromkeys(serials, crl.number) | self.revoked
        return crl

    def serials(self, name: str) -> list[int]:
        """The certificates of a client."""
        issued = self._world.deployment.authority.issued_to(name)
        return [each.certificate.serial_number for each in issued]

    def copy_crl_to_broker(self) -> None:
        """Put the newest CRL into the broker's directory, unless it is there."""
        deployment = self._world.deployment
        text = (deployment.ca_dir / REVOCATION_LIST).read_bytes()
        target = deployment.server_dir / REVOCATION_LIST
        if target.read_bytes() != text:
            disk.write_file(target, text, mode=disk.PUBLIC, replace=True)
            crl = deployment.authority.revocation_list()
            self.copied.append(CopiedCrl(crl, self._world.scheduler.now))

    def copy_crl_to(self, name: str) -> None:
        """Put the newest CRL into a client's directory."""
        deployment = self._world.deployment
        enrol.install_crl(deployment.identity(name), deployment.authority.revocation_list())

    def renew(self, name: str) -> None:
        """Give a client a new certificate for its key, unless that is revoked."""
        deployment = self._world.deployment
        if deployment.authority.newest(name) is not None:
            enrol.renew(deployment.identity(name), authority=deployment.authority, now_ms=now_ms())
            self._issued("renewed a certificate", name)

    def renew_with_new_key(self, name: str) -> None:
        """Give a client a new certificate key and a new sealing key."""
        deployment = self._world.deployment
        enrol.renew_with_new_key(
            deployment.identity(name),
            authority=deployment.authority,
            now_ms=now_ms(),
            passphrase=None,
        )
        self._issued("renewed a certificate with a new key", name)

    def renew_broker(self) -> None:
        """Give the broker a new certificate."""
        deployment = self._world.deployment
        renew_server(deployment.made, deployment.authority, now_ms=now_ms())
        self._issued("renewed the broker's certificate")

    def renew_crl(self) -> None:
        """Issue the next CRL, for the broker."""
        self.revoke(())
        self._issued("renewed the CRL")

    def renew_what_has_expired(self, clients: Iterable[str]) -> None:
        """Do what the errors of the broker and of the clients ask for."""
        deployment = self._world.deployment
        for name in clients:
            if _has_expired(deployment.identity(name) / files.CERTIFICATE):
                self.renew(name)
        if _has_expired(deployment.server_dir / SERVER_CERTIFICATE):
            self.renew_broker()
        authorities = [deployment.authority.certificate]
        (crl,) = crl_file.read(deployment.server_dir / REVOCATION_LIST, authorities)
        if crl.next_update_ms < now_ms():
            self.renew_crl()

    def enrol(self, names: Collection[str], *, days: int = 30, crl_days: int = 7) -> None:
        """Run `ciphermq ca enrol` for these clients and the broker, and renew their certificates,
        which have lasted a year so far."""
        authority = self._world.deployment.authority
        authority.enrol(lambda _: Enrolment(tuple(names), DEFAULT_HOSTS, days))
        authority.choose(structs.replace(authority.policy, list_days=crl_days))
        self.renew_crl()
        for name in names:
            self.renew(name)
        self.renew_broker()

    async def run_timer(self, *, recover: bool = False) -> renewal_agent.RenewalRun:
        """Run `ciphermq ca renew`."""
        world, url = self._world, f"cmq://{ADDRESS[0]}:{ADDRESS[1]}"
        run = await renewal_agent.run_once(
            world.deployment.authority, url, recover=recover, options=world.plan.settings.link
        )
        for outcome in run.outcomes.values():
            world.happened(f"the CA's timer: {outcome.result}", outcome.name)
        return run

    def confirm_key(self, name: str, at: str) -> None:
        """Run `ciphermq keys trust` for `name`, with the identity `at`."""
        deployment = self._world.deployment
        key = files.read_certificate(deployment.identity(name)).public_key()
        TrustFile(deployment.identity(at) / files.TRUST).trust(name, key_sha256(key), now_ms())  # type: ignore[arg-type]

    def _issued(self, what: str, name: str = "") -> None:
        self._world.happened(what, name)
        self.copy_crl_to_broker()


def _has_expired(path: Path) -> bool:
    certificate = x509.load_pem_x509_certificate(path.read_bytes())
    return dates.to_ms(certificate.not_valid_after_utc) < now_ms()
