"""What a client says and finds if an identity is not where it looks first."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciphermq.cli.common.options import complete_identities
from ciphermq.cli.identities.groups import complete_groups
from ciphermq.cli.main import run
from ciphermq.client.environment import load_identity
from ciphermq.errors import IdentityNotFound
from ciphermq.identity import lookup


def error_for(selector: str | None) -> str:
    with pytest.raises(IdentityNotFound) as caught:
        load_identity(selector, None)
    return str(caught.value)


def test_the_error_mentions_the_variable_only_if_it_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CIPHERMQ_IDENTITY", raising=False)
    assert "CIPHERMQ_IDENTITY" not in error_for("clinic")

    monkeypatch.setenv("CIPHERMQ_IDENTITY", "a-misplaced-secret")
    assert "CIPHERMQ_IDENTITY" in error_for(None)
    assert "CIPHERMQ_IDENTITY" in error_for("clinic")
    assert "a-misplaced-secret" not in error_for("clinic")


def test_the_error_names_the_identity_that_the_variable_selects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(["init", "elsewhere", "--no-passphrase"]) == 0
    monkeypatch.setenv("CIPHERMQ_IDENTITY", str(tmp_path / "elsewhere/admin"))
    assert "CIPHERMQ_IDENTITY" in error_for("clinic")
    assert "'admin'" in error_for("clinic")


def test_a_closed_working_directory_hides_no_identity_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After `sudo -u app` in root's home, no relative path can be examined."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("CIPHERMQ_IDENTITY", raising=False)
    (own := lookup.user_directory() / "clinic").mkdir(parents=True)
    (own / lookup.SETTINGS).touch()
    stat = os.stat

    # Root may enter any directory, so the error is injected.
    def refuse_relative(path, **options):
        if not isinstance(path, int) and not Path(path).is_absolute():
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", refuse_relative)
        found = [lookup.find_for_client(each, None) for each in (str(own), "clinic", None)]
        assert "The identities here are clinic" in error_for("lab")
    assert found == [own] * 3


def test_a_closed_home_directory_hides_no_identity_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A process that has dropped root's privileges often still has root's HOME."""
    (closed := tmp_path / "root").mkdir()
    monkeypatch.setenv("HOME", str(closed))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.delenv("CIPHERMQ_IDENTITY", raising=False)
    monkeypatch.chdir(tmp_path)
    (own := Path("ciphermq/identities/clinic")).mkdir(parents=True)
    (own / lookup.SETTINGS).touch()
    stat = os.stat

    def refuse_inside_home(path, **options):
        if str(path).startswith(f"{closed}/"):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", refuse_inside_home)
        assert [lookup.find_for_client(each, None) for each in ("clinic", None)] == [own] * 2
        assert str(lookup.user_directory()) in caplog.text
        assert "The identities here are clinic" in (error := error_for("lab"))
        assert f"may not enter {closed}" in error
        with pytest.raises(PermissionError):
            lookup.find_for_client(str(closed / "clinic"), None)

        # A warning during shell completion would land in the prompt.
        caplog.clear()
        typed = SimpleNamespace(params={})
        assert (complete_identities(typed, "cl"), complete_groups(typed, "")) == (["clinic"], [])
        assert not caplog.records


def test_identities_in_an_earlier_releases_directory_are_found_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(lookup.system, "config_homes", lambda: [tmp_path / "new", tmp_path / "old"])
    home = tmp_path / "deployment"

    def store(base: str, name: str) -> Path:
        (path := tmp_path / base / "ciphermq" / "identities" / name).mkdir(parents=True)
        (path / "identity.toml").touch()
        return path

    stored = store("old", "bob")
    assert lookup.find("bob", home) == lookup.find(None, home) == stored
    assert store("new", "bob") == lookup.find("bob", home) == lookup.user_directory() / "bob"
