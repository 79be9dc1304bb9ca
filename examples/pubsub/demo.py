"""Publishes two stories on a temporary broker. The broker is down for the second."""

from pathlib import Path
from tempfile import TemporaryDirectory

import newsroom
from subscribers import archive, website

from ciphermq.testing import TemporaryBroker

with TemporaryDirectory() as directory, TemporaryBroker() as broker:
    for service in (website, archive, newsroom.service):
        broker.run(service, database=Path(directory, f"{service.name}.db"))

    newsroom.publish("bridge", "Bridge closed")
    broker.stop()
    newsroom.publish("bridge", "Bridge reopens")
    broker.start()
    broker.wait_until_idle()

    for service in (website, archive):
        with service.transaction() as db:
            rows = db.execute("SELECT headline FROM stories ORDER BY rowid")
            print(f"{service.name}: {', '.join(headline for (headline,) in rows)}")
