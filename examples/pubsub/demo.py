"""Publishes two stories on a temporary broker. The broker is down for the second."""

import logging
from pathlib import Path
from tempfile import TemporaryDirectory

import newsroom
from subscribers import archive, website

from ciphermq.testing import TemporaryBroker

# The demo causes an outage and narrates it, so it hides the warnings about lost connections.
logging.getLogger("ciphermq").setLevel(logging.ERROR)

with TemporaryDirectory() as directory, TemporaryBroker() as broker:
    for service in (website, archive, newsroom.service):
        broker.run(service, database=Path(directory, f"{service.name}.db"))

    print("The newsroom publishes a story.")
    newsroom.publish("bridge", "Bridge closed")
    broker.stop()
    print("The broker is down. The second story waits in the newsroom's Outbox.")
    newsroom.publish("bridge", "Bridge reopens")
    broker.start()
    print("The broker is back. Each subscriber gets both stories, once and in order.")
    broker.wait_until_idle()

    for service in (website, archive):
        with service.transaction() as db:
            rows = db.execute("SELECT headline FROM stories ORDER BY rowid")
            print(f"{service.name}: {', '.join(headline for (headline,) in rows)}")
