"""Two subscribers. Run one with `ciphermq run subscribers:website`."""

from sqlite3 import Connection

from newsroom import Story

import ciphermq


def subscriber(name: str) -> ciphermq.Service:
    service = ciphermq.Service(name, database=f"{name}.db")

    @service.on_start
    def create_tables(db: Connection) -> None:
        db.execute("CREATE TABLE IF NOT EXISTS stories (headline TEXT)")

    @service.handler(senders=["newsroom"], topic="stories")
    def store(story: Story, db: Connection) -> None:
        db.execute("INSERT INTO stories VALUES (?)", [story.headline])

    return service


website = subscriber("website")
archive = subscriber("archive")
