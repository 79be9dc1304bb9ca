"""Publishes stories to its subscribers."""

from dataclasses import dataclass

import ciphermq

SUBSCRIBERS = ["website", "archive"]

service = ciphermq.Service("newsroom", database="newsroom.db")


@dataclass
class Story:
    headline: str


def publish(subject: str, headline: str) -> None:
    with service.transaction() as db:
        # Stories with the same key take effect in order.
        service.send(db, Story(headline), to=SUBSCRIBERS, topic="stories", key=subject)
