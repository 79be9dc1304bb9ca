"""A blog that counts the words of each post in a background job."""

from flask import Flask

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
        db.create_all()
    return app
