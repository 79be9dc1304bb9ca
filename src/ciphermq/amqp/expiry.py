"""Warns before a key record, a CRL or the identity's own certificate expires.

Sealing stops when one of them expires. A broker's clients renew their records and CRLs
automatically, but a folder or a web server has only what somebody exports to it. So the warnings
and errors tell the user to export again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.hints import shell_words
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.key_records import KEY_RECORD_WARNING
from ciphermq.crypto.pki import dates
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import KeyRecordExpired, KeyRecordMalformed, RevocationListStale
from ciphermq.identity.identity import Identity
from ciphermq.protocol import grouprecord, ids, keyrecord

_REPEAT_MS: Final = limits.DAY * 1000
"""The time until an expiry warning is repeated, in milliseconds."""

_RECHECK_MS: Final = 3600 * 1000
"""The time between two checks of a key record that is far from its expiry, in milliseconds."""

_log = get_logger("amqp")


def _export_command(name: str) -> str:
    return f"ciphermq keys export FOLDER --identity {shell_words(name)}"


class Expiry(NamedTuple):
    """The expiry date of a key record, a CRL or a certificate."""

    kind: str
    """``key_record``, ``revocation_list`` or ``certificate``."""
    name: str
    """The name of the client or the group. For a CRL, the id of its CA."""
    title: str
    """How a warning names the record, CRL or certificate, such as "the key record of 'bob'"."""
    end_ms: int
    notice_ms: int
    """How long before the expiry the warnings begin, in milliseconds."""
    remedy: str

    def warning(self, at_ms: int) -> str | None:
        """Return a warning that says what to do, or None if the expiry is not near at `at_ms`."""
        ending = dates.ending(self.title, self.end_ms, self.notice_ms, at_ms)
        return ending and f"{ending}: {self.remedy}"


class ExpiryWatch:
    """Tracks the expiry dates that one identity depends on, and logs warnings. It is
    thread-safe.
    """

    def __init__(self, identity: Identity, *, exported: bool) -> None:
        """Watch the certificate and CRLs of `identity`, and the key records that it uses.

        `exported` is true if the key records come from a folder or a web server, not from a broker.
        """
        self._identity = identity
        self._exported = exported
        self._own: list[Expiry] = []
        """The expiry dates of the identity's certificate and CRLs."""
        self._records: dict[str, Expiry] = {}
        self._noted_ms: dict[str, int] = {}
        self._warned_ms: dict[tuple[str, str], int] = {}

    def expiries(self, names: Collection[str]) -> list[Expiry]:
        """Return the last known dates of the identity's certificate and CRLs, and of the records of
        these clients and groups."""
        return [*self._own, *(self._records[name] for name in names if name in self._records)]

    def is_due(self, name: str) -> bool:
        """Return whether the key record of `name` should be fetched again to check its expiry.

        A record that expires soon is fetched every time, so that its renewal shows at once.
        """
        known, now = self._records.get(name), now_ms()
        if known is None or known.warning(now):
            return True
        return abs(now - self._noted_ms[name]) >= _RECHECK_MS

    def note_record(self, name: str, record: bytes) -> None:
        """Warn if the record of a client or a group expires soon.

        The record need not be verified, because its dates only decide on a warning."""
        try:
            if ids.group_owner(name):
                group = grouprecord.parse(record).record
                begin_ms, end_ms = group.not_before_ms, group.not_after_ms
            else:
                client = keyrecord.parse(record).record
                begin_ms, end_ms = client.not_before_ms, client.not_after_ms
        except KeyRecordMalformed:
            return  # a malformed record is reported when it is used
        notice_ms = min(KEY_RECORD_WARNING * 1000, (end_ms - begin_ms) // 4)
        title = f"the key record of {name!r}"
        expiry = Expiry("key_record", name, title, end_ms, notice_ms, self._record_remedy(name))
        self._noted_ms[name] = now_ms()
        self._records[name] = expiry
        self._warn(expiry)

    def check_identity(self) -> None:
        """Warn if the identity's certificate or one of its CRLs expires soon."""
        crls = self._identity.verifier.revocation_lists
        self._own = [self._certificate_expiry(), *map(self._crl_expiry, crls)]
        for expiry in self._own:
            self._warn(expiry)

    def record_error(self, name: str, error: KeyRecordExpired) -> KeyRecordExpired:
        """Return the error to raise for an expired record.

        The advice in `error` assumes a broker. If the records come from a folder or a web server,
        return an error that also says to export them again.
        """
        known, now = self._records.get(name), now_ms()
        if not self._exported or known is None or now < known.end_ms:
            return error
        return KeyRecordExpired(known.warning(now))

    def crl_error(self, error: RevocationListStale) -> RevocationListStale:
        """Return the error to raise for an unusable CRL.

        If the records come from a folder or a web server, the error says how to export a new CRL.
        """
        now = now_ms()
        for crl in self._identity.verifier.revocation_lists:
            if self._exported and crl.has_expired(now):
                return RevocationListStale(self._crl_expiry(crl).warning(now))
        return error

    def _warn(self, expiry: Expiry) -> None:
        subject, now = (expiry.kind, expiry.name), now_ms()
        warning = expiry.warning(now)
        if warning is None:
            self._warned_ms.pop(subject, None)
        elif abs(now - self._warned_ms.get(subject, 0)) >= _REPEAT_MS:
            self._warned_ms[subject] = now
            _log.warning(warning)

    # The following methods write advice for the operator, which must be short. The proxy may send
    # it as the reason for closing an AMQP channel, and AMQP cuts that reason to 255 bytes.

    def _record_remedy(self, name: str) -> str:
        owner = ids.group_owner(name)
        if owner is not None:
            export = " and `ciphermq keys export`" if self._exported else ""
            return f"run `ciphermq groups renew`{export} as {owner!r}"
        if self._exported:
            return (
                f"on its machine, run `{_export_command(name)}` (after `identity renew`, if "
                "that is due)"
            )
        return f"have {name!r} connect (after `identity renew`, if its certificate expires too)"

    def _certificate_expiry(self) -> Expiry:
        name = self._identity.name
        begin_ms, end_ms = dates.validity_ms(self._identity.certificate)
        notice_ms = dates.certificate_notice_ms(begin_ms, end_ms)
        remedy = (
            f"run `ciphermq identity renew {shell_words(name)}` where the CA is, and copy the "
            "files here"
        )
        if self._exported:
            remedy += f"; if it receives messages, also run `{_export_command(name)}` here"
        title = f"the certificate of {name!r}"
        return Expiry("certificate", name, title, end_ms, notice_ms, remedy)

    def _crl_expiry(self, crl: RevocationList) -> Expiry:
        end_ms = crl.next_update_ms
        notice_ms = dates.crl_notice_ms(crl.this_update_ms, end_ms)
        # Suggest `ca crl` if the records come from a folder or a web server. Such a deployment may
        # have no CipherMQ broker, and `ca renew` fails without one.
        command = "ca crl" if self._exported or crl.grace_days is None else "ca renew"
        remedy = f"run `ciphermq {command}` where the CA is"
        if self._exported:
            remedy += ", and copy its crl.pem into the folder of `ciphermq keys export`"
        title = f"CRL {crl.number}"
        return Expiry("revocation_list", crl.issuer_id, title, end_ms, notice_ms, remedy)
