"""Sets up a server, a sender and a receiver, sends three messages, and shows what they stored."""

import argparse
import asyncio
import base64
import json
import secrets
import socket
import sqlite3
import ssl
import sys
from contextlib import ExitStack, chdir, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import asyncpg

from ciphermq.errors import CipherMQError
from ciphermq.testing.postgres import USER, PostgresServer, binaries
from ciphermq.testing.processes import CommandProcess, free_port

SERVER = Path("ciphermq/server")
SENDER = Path("ciphermq/identities/sender_1")
RECEIVER = Path("ciphermq/identities/receiver_1")
TIMEOUT = 120


def configure(postgres: PostgresServer | None) -> None:
    """Switch on the debug log, and keep the tables in `postgres` if there is one."""
    config = SERVER / "config.toml"
    text = config.read_text().replace('level = "info"', 'level = "debug"')
    if postgres:
        config.chmod(0o600)
        text += (
            f'\n[database]\nhost = "127.0.0.1"\nport = {postgres.port}\n'
            f'user = "{USER}"\npassword = "{postgres.password}"\ndbname = "postgres"\n'
            f'[encryption]\naes_key = "{base64.b64encode(secrets.token_bytes(32)).decode()}"\n'
        )
    config.write_text(text)


def start(stack: ExitStack, command: str) -> CommandProcess:
    print(f"$ ciphermq {command}", flush=True)
    words = command.split()
    process = CommandProcess(words[0], words, log=Path(f"{words[0]}.out"), environment={})
    stack.callback(process.kill)
    return process


def finish(process: CommandProcess) -> str:
    if process.wait(TIMEOUT):
        sys.exit(f"ciphermq {process.name} has failed:\n{process.output}")
    return process.output


def connect_without_certificate(port: int) -> None:
    """Be refused by mutual TLS, so that the error log has a line to show."""
    context = ssl.create_default_context(cafile=SERVER / "ca.crt")
    with (
        socket.create_connection(("127.0.0.1", port), TIMEOUT) as plain,
        suppress(ssl.SSLError, ConnectionError),
        context.wrap_socket(plain, server_hostname="localhost") as secure,
    ):
        secure.recv(1)


def exchange_messages(stack: ExitStack, port: int) -> None:
    server = start(stack, "server")
    server.wait_for("ciphermq ready on", TIMEOUT)
    receiver = start(stack, f"receiver --config {RECEIVER}/config.json --count 3")
    receiver.wait_for("Subscribed to queue", TIMEOUT)
    sender = start(stack, f"sender --config {SENDER}/config.json --count 3")
    print(f"\n{finish(sender)}\n{finish(receiver)}")
    print("A monitor probes the port, and a client without a certificate tries to connect.")
    socket.create_connection(("127.0.0.1", port), TIMEOUT).close()
    connect_without_certificate(port)
    server.wait_for("TLS handshake failed", TIMEOUT)
    server.stop()  # which flushes the logs and the tables


def show_files() -> None:
    received = RECEIVER / "data/received_messages.jsonl"
    print(f"\n== {received}\n{received.read_text()}", end="")
    first_id = json.loads(received.read_text().splitlines()[0])["message_id"]
    for level, wanted in {"info": first_id, "debug": '"DEBUG"', "error": '"ERROR"'}.items():
        log = SERVER / f"logs/{level}.log"
        shown = [line for line in log.read_text().splitlines() if wanted in line]
        print(f"\n== {log} (the lines with {wanted})", *shown, sep="\n")


def show_table(title: str, rows: list) -> None:
    print(f"\n== {title}")
    for row in rows:
        print(json.dumps(dict(row), default=bytes.hex))


def show_sqlite_tables() -> None:
    with closing(sqlite3.connect(SERVER / "data/catalog.db")) as db:
        db.row_factory = sqlite3.Row
        for name, table in {"message_metadata": "messages", "public_keys": "onex_keys"}.items():
            rows = db.execute(f"SELECT * FROM {table}").fetchall()
            show_table(f"{name} (in SQLite: {table})", rows)


async def show_postgres_tables(server: PostgresServer) -> None:
    url = f"postgresql://{USER}:{server.password}@127.0.0.1:{server.port}/postgres"
    db = await asyncpg.connect(url)
    for table in ("message_metadata", "public_keys"):
        show_table(f"{table} (in PostgreSQL)", await db.fetch(f"SELECT * FROM {table}"))
    await db.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--postgres", action="store_true", help="use a temporary PostgreSQL")
    options = parser.parse_args()
    with TemporaryDirectory() as directory, chdir(directory), ExitStack() as stack:
        postgres = None
        if options.postgres:
            programs = binaries() or sys.exit("Install PostgreSQL (Debian: apt install postgresql)")
            postgres = stack.enter_context(PostgresServer(programs))
        port = free_port()
        programs = "--sender sender_1 --receiver receiver_1"
        finish(start(stack, f"init {programs} --port {port} --no-passphrase"))
        configure(postgres)
        exchange_messages(stack, port)
        show_files()
        if postgres:
            asyncio.run(show_postgres_tables(postgres))
        else:
            show_sqlite_tables()


if __name__ == "__main__":
    try:
        main()
    except CipherMQError as error:
        sys.exit(str(error))
