"""A whole deployment for a test: what `ciphermq init` and `ciphermq identity add` make, fast.

::

    deployment = make_deployment(tmp_path, clients=["alice", "bob"])
    alice = Identity.load(deployment.identity("alice"))
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path

from msgspec import structs

from ciphermq import deployment as real
from ciphermq._common import disk, limits
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki.authority import REVOCATION_LIST, Authority
from ciphermq.identity import enrol
from ciphermq.identity.identity import Identity
from ciphermq.protocol.suites import Suite


def now_ms() -> int:
    """This machine's clock."""
    return int(time.time() * 1000)


class Deployment:
    """What `make_deployment` made."""

    def __init__(self, made: real.Deployment, suite: Suite | None) -> None:
        self.made = made
        self.home = made.home
        self.ca_dir = made.ca
        self.server_dir = made.server
        self.config = made.config
        self.suite = suite

    @cached_property
    def authority(self) -> Authority:
        """The CA, which can issue and revoke. Most tests never open it."""
        return self.made.open_authority(None)

    def copy(self, home: Path) -> Deployment:
        """A copy in the directory `home`. That costs less than a new deployment."""
        made = real.Deployment(home)
        shutil.copytree(self.home, made.home)
        return Deployment(made, self.suite)

    def identity(self, name: str) -> Path:
        """The identity's directory; "admin" is the administrator's."""
        return self.made.identity(name)

    def load(self, name: str) -> Identity:
        """Load the identity."""
        return Identity.load(self.identity(name))

    def add(
        self,
        name: str,
        *,
        passphrase: str | None = None,
        at_ms: int | None = None,
        lifetime: int = limits.CERTIFICATE_LIFETIME,
    ) -> Path:
        """Add a client. Its certificate is issued at `at_ms`, and is valid for `lifetime` seconds
        from then (-60: it expired a minute ago)."""
        url, server_name = self.made.broker()
        enrol.create(
            self.identity(name),
            name=name,
            url=url,
            server_name=server_name,
            authority=self.authority,
            now_ms=now_ms() if at_ms is None else at_ms,
            passphrase=passphrase,
            suite=self.suite,
            lifetime=lifetime,
            cost=CHEAP,
        )
        return self.identity(name)

    def replace(self, name: str) -> Path:
        """Delete a client's identity and make it again, as after the loss of its keys."""
        shutil.rmtree(self.identity(name))
        url, server_name = self.made.broker()
        enrol.create(
            self.identity(name),
            name=name,
            url=url,
            server_name=server_name,
            authority=self.authority,
            now_ms=now_ms(),
            passphrase=None,
            suite=self.suite,
            replace=True,
        )
        return self.identity(name)

    def issue_short_list(self, at_ms: int) -> None:
        """Issue a CRL that is valid for 30 days from `at_ms`."""
        self.authority.choose(structs.replace(self.authority.policy, list_days=30))
        self.authority.issue_crl(now_ms=at_ms)

    def revoke(self, *names: str) -> None:
        """Put these clients' certificates on a new CRL, and give it to the server."""
        serials = [
            item.certificate.serial_number for item in self.authority.issued() if item.name in names
        ]
        self.authority.issue_crl(now_ms=now_ms(), revoke=serials)
        new = (self.ca_dir / REVOCATION_LIST).read_bytes()
        disk.write_file(self.server_dir / REVOCATION_LIST, new, mode=disk.PUBLIC, replace=True)


def make_deployment(
    tmp_path: Path,
    clients: Iterable[str] = (),
    *,
    hosts: Sequence[str] = real.DEFAULT_HOSTS,
    port: int = 0,
    at_ms: int | None = None,
    suite: Suite | None = None,
) -> Deployment:
    """A deployment in ``tmp_path / "deployment"``, with keys in the clear.

    Port 0: the server takes any free one, and clients are told its URL when they connect.
    """
    made = real.make(
        tmp_path / "deployment",
        now_ms=now_ms() if at_ms is None else at_ms,
        passphrase=None,
        hosts=hosts,
        port=port,
        suite=suite,
        cost=CHEAP,
    )
    # The default reserve of 128 MiB for each test would fill the disk during a full run.
    text = made.config.read_text()
    made.config.write_text(text.replace("# reserve_mb = 128.0", "reserve_mb = 1.0"))
    deployment = Deployment(made, suite)
    for name in clients:
        deployment.add(name, at_ms=at_ms)
    return deployment
