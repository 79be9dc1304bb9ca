"""Starts the shop with a temporary broker and PostgreSQL, and follows three orders through it."""

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import httpx
import psycopg

from ciphermq.testing import TemporaryBroker
from ciphermq.testing.postgres import USER, PostgresServer, binaries

with ExitStack() as stack:
    programs = binaries() or sys.exit("Install PostgreSQL (on Debian: apt install postgresql)")
    postgres = stack.enter_context(PostgresServer(programs))
    server = f"postgresql://{USER}:{postgres.password}@127.0.0.1:{postgres.port}"
    broker = stack.enter_context(TemporaryBroker())
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def start(name: str, command: str) -> subprocess.Popen[bytes]:
        with psycopg.connect(f"{server}/postgres", autocommit=True) as db:
            db.execute(f"CREATE DATABASE {name}")
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=Path(__file__).parent,
            env={**os.environ, **broker.environment(name), "DATABASE_URL": f"{server}/{name}"},
            pass_fds=[listener.fileno()],
        )
        stack.callback(process.wait)
        stack.callback(process.terminate)
        return process

    services = [
        start("shipping", "ciphermq run shipping:service"),
        start("billing", "ciphermq run billing:service"),
        start("shop", f"uvicorn shop:app --fd {listener.fileno()} --no-access-log"),
    ]
    address = f"http://127.0.0.1:{listener.getsockname()[1]}"
    shop = stack.enter_context(httpx.Client(base_url=address, timeout=120, trust_env=False))

    for item in ("2 chairs", "1 table", "3 lamps"):
        order_id = shop.post("/orders", json={"item": item}).raise_for_status().json()["id"]
        while len(steps := shop.get(f"/orders/{order_id}").json()) < 2:
            if any(each.poll() is not None for each in services):
                sys.exit("A service has ended: see its log above")
            time.sleep(0.1)
        print(f"order {order_id} ({item}): invoice {steps['invoice']}, parcel {steps['parcel']}")
