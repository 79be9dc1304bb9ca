"""Posts twice, and lets the service count the words, on a temporary broker and database."""

from tempfile import TemporaryDirectory

from blog import create_app
from blog.jobs import service
from blog.models import db

from ciphermq.testing import TemporaryBroker

with TemporaryDirectory() as directory, TemporaryBroker() as broker:
    app = create_app(SQLALCHEMY_DATABASE_URI=f"sqlite:///{directory}/blog.db")
    broker.run(service, database=db)
    browser = app.test_client()
    for body in ("Hello, world", "Tea is at four"):
        number = browser.post("/posts", data={"body": body}).json["id"]
        broker.wait_until_idle()
        print("{body}: {words} words".format(**browser.get(f"/posts/{number}").json))
