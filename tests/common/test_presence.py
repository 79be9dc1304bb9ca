"""On every Python, only a path that leads to no file counts as missing."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from ciphermq._common.presence import (
    beneath,
    exists,
    is_dir,
    is_file,
    matching,
    matching_if_permitted,
)
from ciphermq.errors import IdentityError
from ciphermq.identity import files, renewed_mounts
from support.machine.listings import failing_listing


@pytest.mark.parametrize(
    ("name", "kinds"),
    [
        ("file", (True, True, False)),
        ("link", (True, True, False)),
        (".", (True, False, True)),
        ("pipe", (True, False, False)),
        *((name, (False, False, False)) for name in ("gone", "file/x", "dangling", "loop", "a\0")),
    ],
)
def test_each_kind_of_file_is_recognised(tmp_path, name, kinds):
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "pipe")
    for link, target in {"link": "file", "dangling": "gone", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    assert tuple(ask(tmp_path / name) for ask in (exists, is_file, is_dir)) == kinds


def test_entries_are_listed_by_a_pattern(tmp_path):
    for name in ("b.key", "a.key", "a.key.tmp"):
        (tmp_path / name).touch()
    assert matching(tmp_path, "*.key") == [tmp_path / "a.key", tmp_path / "b.key"]
    assert matching(tmp_path / "gone", "*.key") == matching(tmp_path / "a.key", "*.key") == []


def test_a_tree_is_listed_without_following_links(tmp_path):
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "a" / "b" / ".c").touch()
    (tmp_path / "link").symlink_to("a")
    found = [str(path.relative_to(tmp_path)) for path in beneath(tmp_path)]
    assert found == ["a", "a/b", "a/b/.c", "link"]


@pytest.mark.parametrize("number", [errno.EACCES, errno.EMFILE])
def test_only_a_missing_permission_may_pass_for_an_empty_directory(tmp_path, number):
    (tmp_path / "a" / "b").mkdir(parents=True)
    with failing_listing("a", number):
        with pytest.raises(OSError, match=os.strerror(number)):
            list(beneath(tmp_path))
        if number == errno.EACCES:
            assert matching_if_permitted(tmp_path / "a") == []
        else:
            with pytest.raises(OSError, match=os.strerror(number)):
                matching_if_permitted(tmp_path / "a")


@pytest.fixture(params=[errno.EACCES, errno.EIO])
def unreachable(request, tmp_path, monkeypatch):
    """A directory whose entries can't be examined. Root may enter any, so the error is injected."""
    (directory := tmp_path / "alice").mkdir()
    stat = os.stat

    def fail_inside(path, **options):
        if not isinstance(path, int) and Path(os.fsdecode(path)).parent == directory:
            raise OSError(request.param, os.strerror(request.param), path)
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", fail_inside)
    return directory


@pytest.mark.parametrize("ask", [exists, is_file, is_dir, matching])
def test_an_error_is_raised(unreachable, ask):
    with pytest.raises(OSError, match="alice"):
        ask(unreachable / "file")


def test_a_tolerant_search_passes_a_directory_that_can_only_be_listed(tmp_path, monkeypatch):
    (inner := tmp_path / "tls" / "inner").mkdir(parents=True)

    def refusing(examine):
        def examine_or_refuse(path, **options):
            if Path(path) == inner:
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
            return examine(path, **options)

        return examine_or_refuse

    with monkeypatch.context() as patch:
        for name in ("stat", "lstat"):
            patch.setattr(os, name, refusing(getattr(os, name)))
        assert list(beneath(tmp_path, matching_if_permitted)) == [inner.parent, inner]


def test_a_renewal_does_not_overlook_an_unreachable_mount(unreachable):
    assert unreachable in renewed_mounts.directories(unreachable.parent)


def test_an_unreachable_crl_is_not_taken_for_none(unreachable):
    with pytest.raises(IdentityError):
        files.read_crls(unreachable)
