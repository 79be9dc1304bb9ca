"""``CIPHERMQ_IDENTITY_SECRET``: its value as people paste it, its lookup, and its directory."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
import tempfile
import textwrap
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq import Service
from ciphermq.client.environment import load_identity
from ciphermq.errors import IdentityError, IdentityNotFound, UsageError
from ciphermq.identity import variable, variable_directory, variable_value
from support.queues.deployment import Deployment, make_deployment
from support.security.self_renewal import enrolled_deployment
from support.security.variables import Platform, platform, value_of

__all__ = ["platform"]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return enrolled_deployment(tmp_path_factory.mktemp("variable"), ["shop", "bank"], days_ago=1)


@pytest.fixture(scope="module")
def value(made: Deployment) -> str:
    return value_of(made, "shop")


def wrapped(value: str, line_break: str) -> str:
    return line_break.join(textwrap.wrap(value, 64))


PASTES = {
    "double quotes": '"{}"'.format,
    "single quotes and spaces": " ' {} '\t".format,
    "a word processor's quotes": "\u201c{}\u201d\u00a0".format,
    "a file saved on Windows": "\ufeff{}\r\n".format,
    "`cat` of a UTF-16 file": "\udcff\udcfe{}\r".format,
    "a terminal's line breaks": lambda value: wrapped(value, "\n"),
    "indented lines": lambda value: wrapped(value, "\r\n    "),
    "a JSON string": lambda value: '"' + wrapped(value, "\\r\\n") + '\\n"',
    "a shell's continuation lines": lambda value: wrapped(value, "\\\n"),
    "a whole assignment": 'export CIPHERMQ_IDENTITY_SECRET="{}"'.format,
}


@pytest.mark.parametrize("paste", PASTES)
def test_a_pasted_value_is_the_same_identity(
    platform: Platform, value: str, paste: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    platform.start(PASTES[paste](value))
    pasted = load_identity("shop", None)
    monkeypatch.setenv(variable.SECRET_VARIABLE, value)
    assert load_identity("shop", None).path == pasted.path


def refusal_of(text: str, value: str) -> str:
    """Return the message for `text`, after checking that its error has no part of `value`."""
    with pytest.raises(IdentityError, match=variable.SECRET_VARIABLE) as raised:
        variable_value.decode(text)
    assert raised.value.__context__ is None
    message = str(raised.value)
    assert not any(message[at : at + 8] in value[20:] for at in range(len(message) - 8))
    frames = [frame for frame, _ in traceback.walk_tb(raised.value.__traceback__)]
    assert not any(frame.f_locals for frame in frames if "variable_" in frame.f_code.co_filename)
    return message


def test_a_value_that_is_cut_short_anywhere_says_so(value: str) -> None:
    for length in (*range(1, 40), *range(40, len(value), 97), len(value) - 1):
        assert "cut short" in refusal_of(f'"{value[:length]}', value), length
        assert "cut short" in refusal_of(value[-length:], value), length
    assert f"1024 of its {len(value)}" in refusal_of(value[:1024], value)


def test_a_changed_value_never_gives_another_identity(value: str) -> None:
    original = variable_value.decode(value)
    for at in range(30, len(value) - 1, 53):
        assert "damaged" in refusal_of(value[:at] + "é" + value[at + 1 :], value)
        with suppress(IdentityError):  # compressed data can spell the same content in two ways
            assert variable_value.decode(value[:at] + "A" + value[at + 1 :]) == original
    assert "damaged" in refusal_of(value + value, value)
    assert "upgrade" in refusal_of(value.replace("-1.", "-2.", 1), value)
    assert "--variable" in refusal_of("-----BEGIN CIPHERMQ IDENTITY-----\n" + value[30:], value)


def test_the_variable_beats_a_copied_deployment_but_not_a_named_one(
    platform: Platform, made: Deployment, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    platform.start(value)
    copied = make_deployment(Path.cwd(), ["shop", "other"]).home.rename("ciphermq").absolute()

    def source(selector: object) -> object:
        path = load_identity(selector, None).path
        return "variable" if variable.is_unpacked(path) else path.absolute().parents[1]

    assert [source(each) for each in (None, "shop", "shop\r")] == ["variable"] * 3
    assert [source("other"), source(made.identity("shop"))] == [copied, made.home]
    with pytest.raises(IdentityNotFound, match=variable.SECRET_VARIABLE):
        source("bank")
    monkeypatch.setenv(variable.SECRET_VARIABLE, value[:-1])
    with pytest.raises(IdentityError, match="cut short"):
        source("shop")  # the developer's identity must not stand in for a damaged value
    monkeypatch.setenv(variable.SECRET_VARIABLE, " ")
    assert source("shop") == copied
    monkeypatch.setenv(variable.SECRET_VARIABLE, value)
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    assert source("shop") == made.home
    monkeypatch.setenv("CIPHERMQ_HOME", "nowhere")
    assert source("shop") == "variable"


def test_simultaneous_starts_share_one_private_directory(
    platform: Platform, made: Deployment, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary = platform.start(value)
    with ThreadPoolExecutor(6) as pool:
        (path,) = set(pool.map(lambda _: load_identity("shop", None).path, range(6)))
    assert list(temporary.iterdir()) == [path]
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    assert not list(Path.cwd().iterdir())
    monkeypatch.setenv(variable.SECRET_VARIABLE, value_of(made, "bank"))
    assert load_identity(None, None).name == "bank"


def test_files_that_a_cleaner_has_deleted_come_back(platform: Platform, value: str) -> None:
    platform.start(value)
    first = load_identity("shop", None)
    (first.path / "key.pem").unlink()
    shutil.rmtree(first.path / "sealing")
    assert load_identity("shop", None).current_key.key_id == first.current_key.key_id


@pytest.mark.parametrize("fault", ["a link", "open to others", "another user's"])
def test_a_directory_that_somebody_else_controls_is_refused(
    platform: Platform, value: str, fault: str
) -> None:
    platform.start(value)
    path = load_identity("shop", None).path
    if fault == "a link":
        path.symlink_to(path.rename(path.with_name("elsewhere")))
    elif fault == "open to others":
        path.chmod(0o777)
    elif os.geteuid():
        pytest.skip("only root can give files away")
    else:
        os.chown(path, 65534, -1)
    with pytest.raises(IdentityError, match="TMPDIR"):
        load_identity("shop", None)


def test_the_keys_never_go_to_the_working_directory(
    platform: Platform, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    platform.start(value)
    monkeypatch.setattr(tempfile, "tempdir", str(Path.cwd()))  # as if nothing else were writable
    monkeypatch.setattr(variable_directory, "_SHARED_MEMORY", Path("missing"))
    with pytest.raises(IdentityError, match="TMPDIR"):
        load_identity("shop", None)
    assert not list(Path.cwd().iterdir())


_READ_ONLY_ROOT = """
for place in / /tmp /var/tmp "$PWD"; do
    [ "$place" = / ] || mount --rbind "$place" "$place" || exit 77
    mount -o remount,bind,ro "$place" || exit 77
done
cd / && mount -t tmpfs none /dev/shm || exit 77
exec "$@"
"""
_SEND = """
import sqlite3, ciphermq
from ciphermq.client.environment import load_identity
with sqlite3.connect("/dev/shm/shop.db") as db:
    ciphermq.Outbox(db, identity="shop").add("tea", to="bank")
print(load_identity("shop", None).path.parent)
"""


@pytest.mark.extended
def test_a_container_with_a_read_only_root_can_send(value: str) -> None:
    if shutil.which("unshare") is None:
        pytest.skip("needs mount namespaces for users")
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", _READ_ONLY_ROOT, "sh"]
    inherited = {name: each for name, each in os.environ.items() if name != "TMPDIR"}
    done = subprocess.run(
        [*command, sys.executable, "-c", _SEND],
        env=inherited | {variable.SECRET_VARIABLE: value, "HOME": "/nonexistent"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode == 77 or done.stderr.startswith("unshare:"):
        pytest.skip("needs mount namespaces for users")
    assert done.stdout == "/dev/shm\n", done.stderr


@pytest.mark.needs("amqp")
def test_sealed_amqp_refuses_a_variable_at_once(
    platform: Platform, value: str, tmp_path: Path
) -> None:
    """A sealer fetches no renewal, so it would work for a month and then stop."""
    from ciphermq.amqp import AmqpOpener, AmqpSealer

    platform.start(value)
    with pytest.raises(UsageError, match=variable.SECRET_VARIABLE):
        AmqpSealer("orders", "shop", "bank", keys=tmp_path)
    with pytest.raises(UsageError, match=variable.SECRET_VARIABLE):
        AmqpOpener("shop", rules="orders", senders="bank", keys=tmp_path)


@pytest.mark.needs("zmq")
def test_a_zeromq_context_refuses_a_variable_at_once(platform: Platform, value: str) -> None:
    from ciphermq.zmq import client_context

    platform.start(value)
    with pytest.raises(UsageError, match=variable.SECRET_VARIABLE):
        client_context(identity="shop")


def test_a_truncated_value_fails_a_service_before_its_first_send(
    platform: Platform, value: str, tmp_path: Path
) -> None:
    platform.start(value[:1000])
    with pytest.raises(IdentityError, match="1000"):
        Service("shop", database=tmp_path / "shop.db")


def test_an_empty_value_is_named_as_the_cause(platform: Platform) -> None:
    platform.start("")
    with pytest.raises(IdentityNotFound, match=variable.SECRET_VARIABLE):
        load_identity("shop", None)
