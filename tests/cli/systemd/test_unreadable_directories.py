"""A directory that can't be listed must not pass for an empty one when a unit is installed."""

from __future__ import annotations

import errno
import os
import site
from pathlib import Path

import pytest

from ciphermq.cli.systemd import changeable_code, key_search
from ciphermq.identity.files import SETTINGS
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import free_port
from support.machine.listings import failing_listing
from support.queues.deployment import make_deployment


@pytest.fixture
def top(tmp_path):
    """A directory with two identities, one of which is below `closed`."""
    for identity in (tmp_path / "closed" / "alice", tmp_path / "open" / "bob"):
        identity.mkdir(parents=True)
        (identity / SETTINGS).touch()
    return tmp_path


def test_keys_are_found_at_any_depth(top, capsys):
    assert key_search.key_directories(top) == [top / "closed/alice", top / "open/bob"]
    assert key_search.key_directories(top / "open/bob") == [top / "open/bob"]
    assert key_search.key_directories(top / "not yet made") == []
    assert capsys.readouterr().err == ""


def test_a_read_error_ends_the_search_for_keys(top):
    with failing_listing("closed", errno.EIO), pytest.raises(OSError, match=os.strerror(errno.EIO)):
        key_search.key_directories(top)


def test_the_search_for_keys_warns_of_a_forbidden_directory(top, capsys):
    with failing_listing("closed", errno.EACCES):
        assert key_search.key_directories(top) == [top / "open/bob"]
    assert f"may not read {top / 'closed'}," in capsys.readouterr().err


def test_a_volumes_forbidden_directory_causes_no_warning_about_the_storage(tmp_path, capsys):
    home = make_deployment(tmp_path, [], port=free_port()).home
    settings = load_server_settings(home / "server/config.toml")
    (settings.storage.directory / "lost+found").mkdir(parents=True)
    with failing_listing("lost+found", errno.EACCES):
        assert list(key_search.storage_warnings(settings)) == []
    assert capsys.readouterr().err == ""


def test_a_read_error_ends_the_search_for_changeable_code(top, monkeypatch):
    monkeypatch.setattr(site, "getsitepackages", lambda: [str(top)])
    # The search would otherwise stop early if another user can change the tests' own Python.
    monkeypatch.setattr(changeable_code, "_is_changeable", lambda *_: False)
    with failing_listing("closed", errno.EIO), pytest.raises(OSError, match=os.strerror(errno.EIO)):
        changeable_code.find(Path("/bin/sh"), "root")
