"""A WSGI application with every way of sending. Its import uses each way once, as a start-up might.
If a way is refused there, the import records the error in a file ``WAY.refused``, and goes on.

A request for ``/WAY`` sends the text ``WAY PID``. It first waits for the same request in a second
worker, so that two workers always send at once.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import time
import traceback
from contextlib import closing
from pathlib import Path

import psycopg
import sqlalchemy
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from sqlalchemy.orm import Session

import ciphermq
from ciphermq import amqp
from ciphermq.errors import UsageError
from ciphermq.zmq import TlsReq, client_context

URL = os.environ["DATABASE_URL"]
TIMEOUT = float(os.environ["TIMEOUT"])

settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path.cwd() / "django.db"}
    },
    INSTALLED_APPS=["ciphermq.django"],
)
get_wsgi_application()
engine = sqlalchemy.create_engine(
    URL.replace("postgresql:", "postgresql+psycopg:"), poolclass=sqlalchemy.NullPool
)

on_sqlite = ciphermq.Service("shop", database=Path.cwd() / "service.db")
on_postgres = ciphermq.Service("shop", database=URL)
on_django = ciphermq.Service("shop", database=connection)
on_alchemy = ciphermq.Service("shop", database=engine)
postgres_outbox = ciphermq.PostgresOutbox(URL, identity="shop")
sealer = amqp.AmqpSealer("orders", "shop", "billing", keys=os.environ["CIPHERMQ_URL"])
client = tls_socket = None


def new_tls_socket() -> TlsReq:
    made = TlsReq(client_context(identity="shop"), server_name="127.0.0.1")
    made.connect(os.environ["ROUTER"])
    return made


def run(coroutine):
    # `asyncio.run` would replace uWSGI's handler of SIGINT, and the worker would never stop.
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(coroutine)


def with_blocking_client(text):
    global client
    client = client or ciphermq.sync.connect()
    try:
        client.sender("billing").send(text)
    except UsageError:  # the client belongs to the master
        client = ciphermq.sync.connect()
        client.sender("billing").send(text)


def with_async_client(text):
    async def send():
        async with ciphermq.connect() as own:
            await own.sender("billing").send(text)

    run(send())


def with_sqlite_outbox(text):
    with closing(sqlite3.connect("outbox.db", timeout=TIMEOUT)) as db:
        outbox = ciphermq.Outbox(db, identity="shop")
        with db:
            outbox.add(text, to="billing")


def with_postgres_outbox(text):
    postgres_outbox.create_tables()  # this uses the Outbox's own connection
    with psycopg.connect(URL) as db, db.transaction():
        postgres_outbox.add(db, text, to="billing")
    postgres_outbox.status()


def with_service_on_sqlite(text):
    with on_sqlite.transaction() as db:
        on_sqlite.send(db, text, to="billing", receipts=False)


def with_service_on_postgres(text):
    with on_postgres.transaction() as db:
        on_postgres.send(db, text, to="billing", receipts=False)


def with_async_service(text):
    async def send():
        async with on_postgres.transaction() as db:
            await on_postgres.send_async(db, text, to="billing", receipts=False)

    run(send())


def with_django(text):
    with closing(connection), transaction.atomic():
        on_django.send(connection, text, to="billing", receipts=False)


def with_sqlalchemy(text):
    with Session(engine) as session, session.begin():
        on_alchemy.send(session, text, to="billing", receipts=False)


def with_sealed_amqp(text):
    Path(f"{text}.sealed").write_bytes(sealer.seal(text).body)


def with_zeromq(text):
    global tls_socket
    tls_socket = tls_socket or new_tls_socket()
    try:
        tls_socket.send(text.encode())
    except UsageError:  # the socket belongs to the master
        tls_socket = new_tls_socket()
        tls_socket.send(text.encode())
    assert tls_socket.recv(timeout=TIMEOUT) == b"stored"


WAYS = {name: function for name, function in globals().items() if name.startswith("with_")}

for name, way in WAYS.items():
    try:
        way(f"{name} master")
    except UsageError as error:
        Path(f"{name}.refused").write_text(str(error))
Path("threads").write_text(str(len(list(Path("/proc/self/task").iterdir()))))


def application(environ, start_response):
    name = environ["PATH_INFO"].lstrip("/")
    answer = " ".join(WAYS)
    if name:
        answer = f"{name} {os.getpid()}"
        Path(f"{answer}.arrived").touch()
        while len(list(Path().glob(f"{name} *.arrived"))) < 2:
            time.sleep(0.01)
        try:
            WAYS[name](answer)
        except Exception:  # noqa: BLE001 - the test shows the traceback
            answer = traceback.format_exc()
    start_response("200 OK", [("Content-Length", str(len(answer.encode())))])
    return [answer.encode()]
