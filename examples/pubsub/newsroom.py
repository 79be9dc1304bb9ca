"""Publishes stories without naming the subscribers."""

from dataclasses import dataclass

import ciphermq

EXCHANGE = "stories"
READERS = "newsroom/readers"

service = ciphermq.Service("newsroom", database="newsroom.db")


@dataclass
class Story:
    headline: str


def publish(headline: str) -> None:
    with service.transaction() as db:
        # A publisher doesn't know who has subscribed, so it can't wait for receipts.
        service.send(db, Story(headline), to=READERS, exchange=EXCHANGE, receipts=False)
