"""The CA's ``renewal.json``: whose certificates renew themselves, and for how long.

It is apart from ``policy.json``, from which an older release drops what it doesn't know.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Final

import msgspec

from ciphermq._common import disk, limits, textfile
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.crypto.pki import dates
from ciphermq.errors import AuthorityError

ENROLMENT: Final = "renewal.json"

RENEWAL_GRACE: Final = 30 * limits.DAY  # limit
"""How long after its expiry `ciphermq ca renew --recover` can renew a certificate, unless the
operator chooses another time."""

MOST_DAYS: Final = limits.CERTIFICATE_LIFETIME // limits.DAY
"""The longest lifetime, and the longest grace period."""


class Enrolment(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The operator's choices for self-renewal."""

    clients: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    """A server's certificate is renewed if all its host names and addresses are here."""
    days: Annotated[int, msgspec.Meta(ge=1, le=MOST_DAYS)] = MOST_DAYS
    """The lifetime of their certificates."""
    grace_days: Annotated[int, msgspec.Meta(ge=0, le=MOST_DAYS)] = RENEWAL_GRACE // limits.DAY
    recovered_ms: int = 0
    """When the operator last ran ``ca renew --recover``."""

    @classmethod
    def read(cls, authority: Path) -> Enrolment:
        """Read that of the CA in this directory. Raises `AuthorityError` if that fails."""
        path = authority / ENROLMENT
        try:
            return msgspec.json.decode(textfile.decode(textfile.read_config(path)), type=cls)
        except FileNotFoundError:
            return cls()
        except (OSError, *UNDECODABLE) as error:
            raise AuthorityError(f"{path} can't be read: {error}") from error

    def write(self, authority: Path) -> None:
        text = msgspec.json.format(msgspec.json.encode(self)) + b"\n"
        disk.write_file(authority / ENROLMENT, text, mode=disk.PUBLIC, replace=True)

    @property
    def active(self) -> bool:
        """Whether anybody is enrolled."""
        return bool(self.clients or self.hosts)

    def has_server(self, hosts: Iterable[str]) -> bool:
        """Whether a server with these hosts, as `names.server_hosts` spells them, is enrolled."""
        wanted = {host.lower() for host in hosts}
        return bool(wanted) and wanted <= {host.lower() for host in self.hosts}

    def lifetime(self, *, enrolled: bool) -> int:
        """The seconds for which a new certificate is valid."""
        return self.days * limits.DAY if enrolled else limits.CERTIFICATE_LIFETIME

    def recovers(self, expired_ms: int) -> bool:
        """Whether the operator's last recovery covers a certificate that expired then.

        It covers the following day too: a client that was cut off by the broker's expiry may expire
        before the timer's next run.
        """
        return expired_ms <= self.recovered_ms + dates.DAY_MS
