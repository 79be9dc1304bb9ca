"""The CA's ``renewal.json``: whose certificates renew themselves, and for how long.

These settings are not in ``policy.json``, because an older release drops unknown fields when it
rewrites that file.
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
"""The upper limit, in days, for both the certificates' lifetime and the grace period."""


class Enrolment(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The operator's choices for self-renewal."""

    clients: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    """The enrolled host names and addresses. A server is enrolled if all of its own are listed."""
    days: Annotated[int, msgspec.Meta(ge=1, le=MOST_DAYS)] = MOST_DAYS
    """The lifetime, in days, of the certificates of enrolled clients and servers."""
    grace_days: Annotated[int, msgspec.Meta(ge=0, le=MOST_DAYS)] = RENEWAL_GRACE // limits.DAY
    recovered_ms: int = 0
    """When the operator last ran ``ca renew --recover``."""

    @classmethod
    def read(cls, authority: Path) -> Enrolment:
        """Read the enrolment of the CA in this directory. Raises `AuthorityError` if that fails."""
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
        """Return whether a server is enrolled. `hosts` are spelt as by `names.server_hosts`."""
        wanted = {host.lower() for host in hosts}
        return bool(wanted) and wanted <= {host.lower() for host in self.hosts}

    def lifetime(self, *, enrolled: bool) -> int:
        """Return the lifetime of a new certificate, in seconds."""
        return self.days * limits.DAY if enrolled else limits.CERTIFICATE_LIFETIME

    def recovers(self, expired_ms: int) -> bool:
        """Return whether the last ``ca renew --recover`` covers an expiry at `expired_ms`.

        A recovery also covers certificates that expire during the following day. A client that
        could not connect because the broker's certificate had expired may itself expire before the
        renewal timer next runs.
        """
        return expired_ms <= self.recovered_ms + dates.DAY_MS
