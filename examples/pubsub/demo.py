"""Publishes two stories on a temporary broker. The archive subscribes between them."""

from pathlib import Path
from tempfile import TemporaryDirectory

import newsroom
from subscribers import archive, website

from ciphermq.testing import TemporaryBroker

MAY_SUBSCRIBE = {
    "clients": ["website", "archive"],
    "actions": ["consume"],
    "objects": [f"exchange:{newsroom.EXCHANGE}"],
    "keep_ownership": True,
}

with (
    TemporaryDirectory() as directory,
    TemporaryBroker(settings={"access": {"rules": [MAY_SUBSCRIBE]}}) as broker,
):
    owner = broker.connect_sync("newsroom")
    owner.declare_exchange(newsroom.EXCHANGE, "fanout")
    broker.run(newsroom.service, database=Path(directory, "newsroom.db"))

    broker.run(website, database=Path(directory, "website.db"))
    owner.groups.create(newsroom.READERS, ["website"])
    newsroom.publish("Bridge closed")
    broker.wait_until_idle()

    # The archive joins the group before it binds its queue, so it can open all that it gets.
    broker.connect_sync("archive").register_key()
    owner.groups.add(newsroom.READERS, "archive")
    broker.run(archive, database=Path(directory, "archive.db"))
    newsroom.publish("Bridge reopens")
    broker.wait_until_idle()

    for service in (website, archive):
        with service.transaction() as db:
            rows = db.execute("SELECT headline FROM stories ORDER BY rowid")
            print(f"{service.name}: {', '.join(headline for (headline,) in rows)}")
