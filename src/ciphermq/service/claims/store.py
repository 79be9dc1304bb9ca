"""The transactions on claims that each kind of database provides."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from ciphermq.client.receiving.inbox_base import Known
from ciphermq.client.receiving.messages import Message
from ciphermq.service.claims.table import Claim


class ClaimStore(ABC):
    """The claims in a service's database. Any thread may call the methods, which block and may
    raise `InboxError`. No method uses one of the application's connections.
    """

    @abstractmethod
    def open(self) -> None:
        """Create or check the table, and prune it."""

    @abstractmethod
    def take(self, claim: Claim, message: Message) -> Known | None:
        """Take the claim and look the message up in the Inbox, in one transaction.

        Return 0 if the claim is taken. In the other cases no claim is stored: return None if
        another worker has the claim, the message's bit if the message is done, or the error with
        which the Inbox refuses the message.
        """

    @abstractmethod
    def record(self, claim: Claim, message: Message) -> bool:
        """Record the message as done and delete the claim, in one transaction that can safely be
        repeated. Return False if another worker has taken the claim over.
        """

    @abstractmethod
    def release(self, claim: Claim) -> None:
        """Delete the claim of a call that has failed."""

    @abstractmethod
    def renew(self, claims: Sequence[Claim]) -> None:
        """Extend the claims of the running calls."""

    def renewing(self) -> AbstractContextManager[None]:
        """Return a block that spans all attempts of one renewal."""
        return nullcontext()
