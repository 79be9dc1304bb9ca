"""CipherMQ works on a share and under `manage.py`, and names the usual mistakes on Windows."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq._common.database_urls import sqlite_uri
from ciphermq.cli.messages.run import load_service
from ciphermq.errors import ConfigError
from ciphermq.server.catalog.identity import read_sqlite
from ciphermq.server.settings.loader import load_server_settings
from support.waiting import TIMEOUT

JOBS = """
import signal, sys

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print("done \\u2713")
signal.raise_signal(signal.SIGBREAK)
"""

MANAGE = """
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(INSTALLED_APPS=["ciphermq.django"])
execute_from_command_line(["manage.py", "ciphermq_run", "jobs"])
"""


def test_a_database_opens_by_a_path_that_begins_like_a_shares(tmp_path: Path) -> None:
    # A test can't create a share. But this prefix also gives the path's URI a host.
    path = Path(rf"\\.\{tmp_path}\100% #1.db")
    with pytest.raises(sqlite3.OperationalError, match="unable to open"):
        sqlite3.connect(sqlite_uri(path, "rw"), uri=True)
    with closing(sqlite3.connect(tmp_path / path.name)) as db:
        db.execute("CREATE TABLE orders (id)")

    with closing(sqlite3.connect(sqlite_uri(path, "ro"), uri=True)) as db:
        assert db.execute("SELECT name FROM sqlite_master").fetchall() == [("orders",)]
    assert read_sqlite(path) is None


def test_a_shares_server_is_not_the_host_of_its_uri() -> None:
    uri = sqlite_uri(Path(r"\\nas\home\my app\billing.db"), "rw")
    assert uri == "file:////nas/home/my%20app/billing.db?mode=rw"


def test_manage_py_prints_any_character_and_takes_ctrl_break_for_sigterm(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    done = subprocess.run(
        [sys.executable, "-c", MANAGE],
        cwd=tmp_path,
        capture_output=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.stdout.decode().strip() == "done \u2713", done.stderr
    assert done.returncode == 7, done.stderr


def test_a_module_in_utf16_gets_a_note_about_its_encoding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "redirected.py").write_text("\n", encoding="utf-16")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SyntaxError, match="probably in UTF-16"):
        load_service("redirected")


@pytest.mark.parametrize("written", [r"certs\tls.crt", r"C:\temp\broker"])
def test_a_backslash_that_toml_took_for_an_escape_is_named(written: str, tmp_path: Path) -> None:
    (config := tmp_path / "config.toml").write_text(f'[tls]\ncert_path = "{written}"\n')
    with pytest.raises(ConfigError, match="write each backslash twice"):
        load_server_settings(config)
