"""Stores which clients and servers are *enrolled*: their certificates renew automatically.

The settings are in the CA's ``renewal.json``. They are not in ``policy.json``, because an older
release drops unknown fields when it rewrites that file.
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
"""The default grace period: for how long after a certificate has expired
`ciphermq ca renew --recover` can still renew it.
"""

MOST_DAYS: Final = limits.CERTIFICATE_LIFETIME // limits.DAY
"""The highest value, in days, that an operator can set for the lifetime of automatically renewed
certificates, and for the grace period after their expiry.
"""


class Enrolment(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The operator's settings for automatic renewal, including who is enrolled for it."""

    clients: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    """The host names and addresses that are enrolled for automatic renewal. A server is enrolled if
    all the hosts in its certificate are listed.
    """
    days: Annotated[int, msgspec.Meta(ge=1, le=MOST_DAYS)] = MOST_DAYS
    """The lifetime, in days, of the certificates that are renewed automatically."""
    grace_days: Annotated[int, msgspec.Meta(ge=0, le=MOST_DAYS)] = RENEWAL_GRACE // limits.DAY
    recovered_ms: int = 0
    """When the operator last ran ``ca renew --recover``."""

    @classmethod
    def read(cls, authority: Path) -> Enrolment:
        """Read the renewal settings of the CA in this directory, or raise `AuthorityError`."""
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
        """Whether any client or server is enrolled for automatic renewal."""
        return bool(self.clients or self.hosts)

    def has_server(self, hosts: Iterable[str]) -> bool:
        """Return whether a server with these `hosts` is enrolled for automatic renewal.

        `hosts` must be in the form that `names.server_hosts` returns.
        """
        wanted = {host.lower() for host in hosts}
        return bool(wanted) and wanted <= {host.lower() for host in self.hosts}

    def lifetime(self, *, enrolled: bool) -> int:
        """Return the lifetime of a new certificate, in seconds."""
        return self.days * limits.DAY if enrolled else limits.CERTIFICATE_LIFETIME

    def recovers(self, expired_ms: int) -> bool:
        """Return whether the last ``ca renew --recover`` covers a certificate with this expiry.

        An operator runs that command to allow the renewal of expired certificates. It covers every
        certificate that expires no later than one day after the command was run. The caller must
        check separately that the certificate's grace period is not over.

        The extra day helps after the broker's own certificate has expired. Clients could not ask
        for renewals during that outage, so their certificates may expire before the next scheduled
        ``ca renew``.
        """
        return expired_ms <= self.recovered_ms + dates.DAY_MS
