"""A program that reports many failures to Sentry's SDK, and looks for secrets in the events.

The SDK patches its whole process, so `test_error_reports.py` runs this file as a program. Its
arguments are a function's name, an empty directory, and that function's arguments. It prints how
many events each operation has caused, and where a secret was found.
"""

from __future__ import annotations

import asyncio
import errno
import io
import json
import os
import secrets
import shutil
import signal
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from traceback import walk_tb
from unittest import mock

import sentry_sdk
from msgspec import structs

from ciphermq import hsm, sync, zmq
from ciphermq.client.environment import load_identity
from ciphermq.client.inbox.postgres_tables import TABLES
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki import keyfile
from ciphermq.crypto.pki.authority import Authority
from ciphermq.database.login import DatabaseLogin
from ciphermq.errors import CipherMQError
from ciphermq.identity import enrol, files, seed_file, tokens
from ciphermq.identity.identity import Identity
from ciphermq.server.catalog import AtRestKey
from support.queues.deployment import make_deployment, now_ms
from support.security.softhsm import PIN, SoftHsm

PHRASE = secrets.token_hex(12)
SECRETS = {"the passphrase": PHRASE}
EVENTS: Counter[str] = Counter()
LEAKS: set[str] = set()
SEEN: set[object] = set()

DAMAGES: dict[str, Callable[[Path], object]] = {
    "readable by all": lambda file: file.chmod(0o644),
    "missing": Path.unlink,
    "cut short": lambda file: file.write_bytes(file.read_bytes()[:-40]),
}


class Searching(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            EVENTS[event["tags"]["operation"]] += 1
            search(event, event["tags"]["operation"])


def search(value: object, where: str) -> None:
    if isinstance(value, dict):
        place = f"{where} in {value['function']}" if "function" in value else where
        for each in value.values():
            search(each, place)
    elif isinstance(value, list):
        for each in value:
            search(each, where)
    else:
        LEAKS.update(f"{name}: {where}" for name, text in SECRETS.items() if text in str(value))


def report(name: str, operation: Callable[[], object], fault: object = None) -> None:
    """Run `operation`, and report its error as the integrations of Flask and Django do."""
    try:
        with fault or ExitStack():
            operation()
    except (CipherMQError, OSError, TimeLimitExceeded) as error:
        # Building an event is slow, so report each way to fail only once.
        way = name, *((each.f_code.co_name, line) for each, line in walk_tb(error.__traceback__))
        if way not in SEEN:
            SEEN.add(way)
            sentry_sdk.capture_exception(error, tags={"operation": name})


@contextmanager
def failing_disk(good_opens: int, failed: list[bool]) -> Iterator[None]:
    """Let the block open `good_opens` files, and fail every later attempt."""
    left = iter(range(good_opens))

    def opening(real, *args, **kwargs):
        if next(left, None) is None:
            failed.append(True)
            raise OSError(errno.EIO, "Input/output error")
        return real(*args, **kwargs)

    with (
        mock.patch.object(io, "open", partial(opening, io.open)),
        mock.patch.object(os, "open", partial(opening, os.open)),
    ):
        yield


def try_all_faults(name: str, source: Path, prepare: Callable[[Path], Callable[[], object]]):
    """Damage each file of a copy of `source` in each way, and let the disk fail at each step."""

    def fresh() -> tuple[Path, Callable[[], object]]:
        copy = source.with_name("copy")
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(source, copy)
        return copy, prepare(copy)

    for file in source.rglob("[!.]*.*"):
        for damage in DAMAGES.values():
            copy, operation = fresh()
            damage(copy / file.relative_to(source))
            report(name, operation)
    for good_opens in range(100):
        failed: list[bool] = []
        report(name, fresh()[1], failing_disk(good_opens, failed))
        if not failed:
            break


def note_bytes(name: str, secret: bytes) -> None:
    SECRETS[name] = repr(secret)[6:26]


def note_secrets(path: Path) -> None:
    identity = load_identity(path, None)
    password = keyfile.read_password(path / files.WRAPPED, PHRASE, files.PURPOSE)
    note_bytes(f"the sealing key of {path.name}", identity.current_key.private_bytes())
    if password is None:
        for file in (path / files.KEY, *(path / files.SEALING).glob("*.key")):
            SECRETS[f"the file {file.name}"] = file.read_text().splitlines()[2]
        return
    note_bytes(f"the password of {path.name}", password)
    if identity.scheduled_keys is not None:
        (held,) = seed_file.read_seeds(path / files.SEALING, password).held
        note_bytes("the seed", held.seed.secret)


def with_phrase(function: Callable[..., object], *args: object, **kwargs: object):
    """Return a call with the passphrase, which no frame of this program has in a variable."""
    return lambda: function(*args, passphrase=PHRASE, **kwargs)


def identities(directory: Path, closed_port: str) -> None:
    deployment = make_deployment(directory)
    plain = deployment.add("plain")
    encrypted = deployment.add("encrypted", passphrase=PHRASE)
    scheduled = deployment.add("scheduled", passphrase=PHRASE)
    rotation = files.RotationSettings()
    structs.replace(files.IdentitySettings.read(scheduled), rotation=rotation).write(scheduled)
    os.environ["CIPHERMQ_PASSPHRASE_COMMAND"] = f"echo {PHRASE}"
    for path in (plain, encrypted, scheduled):
        note_secrets(path)
    report("connect", lambda: sync.connect(f"cmq://127.0.0.1:{closed_port}", identity=encrypted))
    report(
        "connect", with_phrase(sync.connect, f"cmq://127.0.0.1:{closed_port}", identity=encrypted)
    )
    for ending in ("exit 1", f"head -c 70000 /dev/zero; : {PHRASE}"):
        os.environ["CIPHERMQ_PASSPHRASE_COMMAND"] = f"echo {PHRASE}; echo {PHRASE} >&2; {ending}"
        report("key service", lambda: load_identity(encrypted, None))
    report("at-rest key", lambda: AtRestKey.fetch(f"echo {PHRASE}"))
    os.environ["CIPHERMQ_PASSPHRASE"] = f"not {PHRASE}"
    report("wrong passphrase", lambda: load_identity(encrypted, None))
    os.environ["CIPHERMQ_PASSPHRASE"] = PHRASE

    def renewed(path: Path) -> Callable[[], object]:
        identity = load_identity(path, None)
        enrol.renew(path, authority=deployment.authority, now_ms=now_ms())
        return identity.refresh

    def pem_files(path: Path) -> Callable[[], object]:
        own = {"certificate": path / files.CERTIFICATE, "key": path / files.KEY}
        return with_phrase(zmq.client_context, authority=path / files.CA_CERTIFICATES, **own)

    for source in (plain, encrypted, scheduled):
        try_all_faults("load", source, lambda path: partial(load_identity, path, None))
        try_all_faults(
            "rotate", source, lambda path: partial(load_identity(path, None).rotate_key, now_ms())
        )
    try_all_faults("tls", encrypted, lambda path: load_identity(path, None).ssl_context)
    try_all_faults("refresh", encrypted, renewed)
    try_all_faults("zmq", encrypted, pem_files)
    try_all_faults("request", encrypted, partial(with_phrase, enrol.request_with_new_key))
    try_all_faults("export", plain, lambda path: with_phrase(enrol.export, path, cost=CHEAP))
    ca = Authority.create(directory / "ca", passphrase=PHRASE, now_ms=now_ms(), cost=CHEAP)
    note_bytes("the CA's password", ca.password_file.read(PHRASE))
    try_all_faults("ca", ca.path, partial(with_phrase, Authority.open))


def token(directory: Path) -> None:
    soft = SoftHsm(directory / "hsm")
    os.environ.update(soft.environment, CIPHERMQ_PIN=PIN, CIPHERMQ_PKCS11_MODULE=str(soft.module))
    soft.make_ec("11")
    path = make_deployment(directory).add("wrapped", passphrase=PHRASE)
    note_bytes("the password", keyfile.read_password(path / files.WRAPPED, PHRASE, files.PURPOSE))
    tokens.wrap_identity(path, soft.token(), b"\x11", phrase=PHRASE)
    encrypted = hsm.encrypt(PHRASE.encode(), "11")
    # The helper above has passed the PIN to SoftHSM's tools, and the SDK has recorded that.
    # Older versions of the SDK keep such records in the current scope.
    for scope in (sentry_sdk.get_isolation_scope(), sentry_sdk.get_current_scope()):
        scope.clear_breadcrumbs()
    SECRETS["the PIN"] = PIN
    try_all_faults("load", path, lambda copy: partial(Identity.load, copy))
    report("encrypt", lambda: hsm.encrypt(PHRASE.encode(), "11", pkcs1=True))
    os.environ["CIPHERMQ_PIN"] = f"{PIN}0"
    report("wrong PIN", lambda: hsm.decrypt(encrypted))
    os.environ["CIPHERMQ_PIN"] = f"{PIN}\a"
    report("unusable PIN", lambda: Identity.load(path))


class TimeLimitExceeded(Exception):
    """What a task queue such as Celery raises in a task from a signal handler."""


def database(_: Path) -> None:
    """Interrupt each driver's login, while a server that never answers keeps it waiting."""
    os.environ["CIPHERMQ_POSTGRES_PASSWORD_COMMAND"] = f"echo {PHRASE}"
    server = socket.create_server(("127.0.0.1", 0))
    login = DatabaseLogin(f"postgresql://shop@127.0.0.1:{server.getsockname()[1]}/shop")
    accepted = []

    def interrupt_login() -> None:
        accepted.append(server.accept())
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    def exceed(*_: object) -> None:
        raise TimeLimitExceeded

    async def log_in_until_timeout() -> None:
        async with asyncio.timeout(None) as timeout:
            loop = asyncio.get_running_loop()
            server.setblocking(False)
            accepting = loop.create_task(loop.sock_accept(server))
            accepting.add_done_callback(lambda _: timeout.reschedule(0))
            await login.asyncpg(TABLES, prepares=False)

    signal.signal(signal.SIGUSR1, exceed)
    threading.Thread(target=interrupt_login).start()
    report("psycopg", lambda: login.psycopg(TABLES))
    report("asyncpg", lambda: asyncio.run(log_in_until_timeout()))


if __name__ == "__main__":
    sentry_sdk.init("http://key@127.0.0.1/1", transport=Searching)
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
    sentry_sdk.flush()
    print(json.dumps({"events": EVENTS, "leaks": sorted(LEAKS)}))
