"""A blog that counts the words of each post in a background job."""

from sqlite3 import Connection

from flask import Flask
from sqlalchemy import event

from blog.models import db
from blog.views import posts


def create_app(**config: object) -> Flask:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///blog.db"
    app.config.from_prefixed_env()
    app.config.update(config)
    db.init_app(app)
    app.register_blueprint(posts)
    with app.app_context():
        if db.engine.name == "sqlite":
            event.listen(db.engine, "connect", use_wal)
        db.create_all()
    return app


def use_wal(connection: Connection, _record: object) -> None:
    """Let reads run beside writes. WAL needs a local disk, a mounted directory rather than a
    mounted file, backups without `cp`, and a first switch while the site is stopped.
    """
    connection.execute("PRAGMA journal_mode = WAL")
