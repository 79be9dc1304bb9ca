"""With Sentry's defaults, no event has a secret that CipherMQ has fetched or decrypted."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from traceback import walk_tb

import pytest
from sentry_sdk.serializer import serialize

from ciphermq.crypto.keystore import passphrase
from ciphermq.crypto.sealing.groups import GroupKey
from ciphermq.errors import PassphraseError
from ciphermq.protocol.suites import Suite
from support.security import softhsm
from support.suite.parts import TESTS


def reported_operations(*arguments: object) -> set[str]:
    """Run `error_reports.py`, check that no secret has leaked, and return what has failed."""
    path = os.pathsep.join([str(TESTS), *filter(None, [os.environ.get("PYTHONPATH")])])
    program = Path(__file__).with_name("error_reports.py")
    ended = subprocess.run(
        [sys.executable, program, *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)
    assert found["leaks"] == []
    return set(found["events"])


@pytest.mark.extended
@pytest.mark.needs("zmq")
def test_damaged_files_and_a_failing_disk_reveal_no_secret(tmp_path: Path, free_port: int) -> None:
    assert reported_operations("identities", tmp_path, free_port) == {
        *("load", "rotate", "tls", "refresh", "zmq", "request", "export", "ca"),
        *("connect", "key service", "at-rest key", "wrong passphrase"),
    }


@pytest.mark.long
def test_failures_with_a_token_reveal_neither_the_pin_nor_a_secret(tmp_path: Path) -> None:
    softhsm.require()
    expected = {"load", "encrypt", "wrong PIN", "unusable PIN"}
    assert reported_operations("token", tmp_path) == expected


@pytest.mark.long
def test_an_interrupted_login_reveals_no_fetched_password(tmp_path: Path) -> None:
    assert reported_operations("database", tmp_path) == {"psycopg", "asyncpg"}


def test_a_groups_key_in_a_variable_reveals_no_secret() -> None:
    key = GroupKey(Suite.X25519, b"secret of the group".ljust(32))
    assert "secret of" not in str(serialize({"key": key}, is_vars=True))


def test_the_applications_frames_and_exceptions_keep_their_variables() -> None:
    def fail(order: int) -> None:
        raise LookupError

    def handle(order: int) -> None:
        try:
            fail(order)
        except LookupError:
            passphrase.seal(b"", b"secret", b"")

    with pytest.raises(PassphraseError) as caught:
        handle(7)
    for error, name in ((caught.value, "handle"), (caught.value.__context__, "fail")):
        frames = {each.f_code.co_name: each for each, _ in walk_tb(error.__traceback__)}
        assert frames[name].f_locals["order"] == 7
