"""A web server in the directory of `ciphermq dev` sends and receives without settings."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from ciphermq.testing.processes import free_port
from support.user.terminals import Terminals
from support.waiting import TIMEOUT

pytestmark = pytest.mark.long

BILLING = """
import ciphermq

service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders=["shop"])
def bill(order: str, db):
    service.send(db, f"invoice for {order}", to="shop")
"""

MANAGE = """
import os, sys

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    from django.core.management import execute_from_command_line
    sys.exit(execute_from_command_line(sys.argv))
"""

SETTINGS = """
DEBUG = True
SECRET_KEY = "test"
ROOT_URLCONF = "shop"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "ciphermq.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
"""

DJANGO = """
import ciphermq
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

service = ciphermq.Service("shop", database=connection)

@service.handler(senders=["billing"])
def store(invoice: str, db):
    Group.objects.create(name=invoice)

@transaction.atomic
def order(request):
    return HttpResponse(service.send(connection, "tea", to="billing"))

urlpatterns = [path("order", order)]
"""

FLASK = """
import ciphermq
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

db = SQLAlchemy()
service = ciphermq.Service("shop", database=db)

class Invoice(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    text = db.Column(db.Text)

@service.handler(senders=["billing"])
def store(invoice: str, session):
    db.session.add(Invoice(text=invoice))

def create_app():
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{app.root_path}/shop.db"
    db.init_app(app)
    with app.app_context():
        db.create_all()

    @app.post("/order")
    def order():
        sent = service.send(db.session, "tea", to="billing")
        db.session.commit()
        return sent

    return app
"""

FASTAPI = """
import ciphermq
from fastapi import FastAPI

service = ciphermq.Service("shop", database="shop.db")
app = FastAPI(lifespan=service.lifespan)

@service.on_start
def create_table(db):
    db.execute("CREATE TABLE IF NOT EXISTS invoice (id INTEGER PRIMARY KEY, text)")

@service.handler(senders=["billing"])
def store(invoice: str, db):
    db.execute("INSERT INTO invoice (text) VALUES (?)", [invoice])

@app.post("/order")
def order():
    with service.transaction() as db:
        return service.send(db, "tea", to="billing")
"""


@pytest.mark.parametrize(
    ("files", "targets", "server", "table"),
    [
        pytest.param(
            {"shop": DJANGO, "manage": MANAGE, "settings": SETTINGS},
            "billing shop",
            "manage.py runserver --noreload",
            "auth_group",
            id="django",
            marks=pytest.mark.needs("django"),
        ),
        pytest.param(
            {"shop": FLASK, "worker": "from shop import create_app, service\napp = create_app()"},
            "billing worker",
            "-m flask --app shop run --port",
            "invoice",
            id="flask",
        ),
        pytest.param(
            {"shop": FASTAPI}, "billing", "-m uvicorn shop:app --port", "invoice", id="fastapi"
        ),
    ],
)
def test_the_order_of_a_view_gets_its_invoice(
    tmp_path: Path, files: dict[str, str], targets: str, server: str, table: str
) -> None:
    port = free_port()

    def is_ordered() -> bool:
        with suppress(httpx.ConnectError):
            answer = httpx.post(f"http://127.0.0.1:{port}/order", trust_env=False, timeout=TIMEOUT)
            assert answer.is_success, web.screen
            return True
        return False

    def is_ready() -> bool:
        assert "has ended" not in dev.output, dev.output
        return dev.output.count("the service is ready") == len(targets.split())

    with Terminals(tmp_path, {}) as terminals:
        for name, text in {"billing": BILLING, **files}.items():
            terminals.save(f"{name}.py", text)
        if "manage" in files:
            terminals.run("python manage.py migrate")
        command = f"ciphermq dev {targets} --port {free_port()}"
        dev = terminals.start(command, CIPHERMQ_HTTP__ADDRESS="")
        dev.until(is_ready)
        web = terminals.start(f"python {server} {port}")
        web.until(is_ordered)
        dev.until(lambda: terminals.rows("shop.db", table) == [(1, "invoice for tea")])
        dev.stop()
