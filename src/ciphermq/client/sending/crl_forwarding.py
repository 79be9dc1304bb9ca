"""Forwards this client's CRLs to receivers, encrypted so that the broker can't remove them.

A hostile broker can withhold a newer CRL, and with it a revocation. So a sender adds its CRL to the
first batch for each receiver. That batch is visibly larger, and the broker can drop it, so the CRL
is sent again after 1, 2, 4 … batches, and on each day on which the client sends. If the broker
drops all larger batches, the receiver can still notice that its CRL is outdated: with the setting
`crl_number_in_batches`, every batch carries the number of the sender's CRL.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from ciphermq._common import limits
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.identity.identity import Identity
from ciphermq.protocol.body import Body

MAX_FORWARDED_CRL: Final = 8 * limits.KIB
"""The largest CRL that a client sends inside a batch: about 150 revoked certificates. The CRL goes
into a header of the batch's first message, in base64. This size leaves a third of the limit on
headers (`MAX_PROPERTIES`) for the application's own.
"""


_REPEAT_AFTER_MS: Final = limits.DAY * 1000

_MAX_RECEIVERS: Final = 50_000
"""The most receivers to track. Forgetting a receiver is harmless: it just gets the CRL again."""


def is_forwarded(crl: RevocationList) -> bool:
    """Return whether senders forward this CRL: it revokes something, and fits into a header."""
    return bool(crl.serials) and len(crl.der) <= MAX_FORWARDED_CRL


def crl_numbers_to_send(identity: Identity) -> dict[str, int]:
    """Return the CRL numbers that this identity's batches carry, by CA.

    A number is sent only if its CRL or the identity's settings ask for it.
    """
    return {
        crl.issuer_id: crl.number
        for crl in identity.verifier.revocation_lists
        if identity.settings.sends_number_of(crl)
    }


@dataclass(slots=True)
class _Forwarded:
    """Tracks the forwarding of one CRL to one receiver."""

    number: int
    batches: int = 0
    """How many batches were sealed for the receiver since the client got this CRL."""
    last_ms: int = 0

    def is_due(self, now_ms: int) -> bool:
        following = self.batches + 1
        return following.bit_count() == 1 or not 0 <= now_ms - self.last_ms < _REPEAT_AFTER_MS


class CrlForwarding:
    """Decides which batches of one client carry a whole CRL."""

    def __init__(self) -> None:
        self._forwarded: dict[tuple[str, str], _Forwarded] = {}
        """The forwarding state, keyed by receiver and CA."""

    def add_to(
        self, body: Body, receivers: Sequence[str], crls: Sequence[RevocationList], now_ms: int
    ) -> Body:
        """Return `body`, with one of `crls` added if one of the `receivers` is due to get it."""
        added = False
        for crl in crls:
            states = [self._state(name, crl) for name in receivers]
            due = any(state.is_due(now_ms) for state in states)
            if due:
                if added or (fuller := body.with_crl(crl.der)) is None:
                    # The CRL can't go into this batch. We don't count the batch, so the CRL stays
                    # due.
                    continue
                body, added = fuller, True
            for state in states:
                state.batches += 1
                if due:
                    state.last_ms = now_ms
        return body

    def _state(self, receiver: str, crl: RevocationList) -> _Forwarded:
        key = receiver, crl.issuer_id
        state = self._forwarded.get(key)
        if state is None or state.number != crl.number:
            if len(self._forwarded) >= _MAX_RECEIVERS:
                self._forwarded.clear()
            state = self._forwarded[key] = _Forwarded(crl.number)
        return state
