"""`ciphermq dev` notices changed code, whatever else happens in the directory."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from ciphermq.cli.dev.changes import changed_sources

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("other", [b".#prices.py", b"caf\xe9.txt"], ids=["emacs", "latin-1"])
async def test_a_saved_file_is_noticed_beside_one_with_an_odd_name(tmp_path, other) -> None:
    changes = changed_sources([tmp_path])
    first = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(0)  # the task's first step starts the watcher
    (saved := tmp_path / "prices.py").touch()
    (tmp_path / os.fsdecode(other)).symlink_to("nowhere")
    assert await first == {str(saved)}
    (later := tmp_path / "later.py").touch()
    assert str(later) in await anext(changes)


async def test_the_files_of_a_moved_directory_count_as_changed(tmp_path: Path) -> None:
    (tmp_path / "new/inner").mkdir(parents=True)
    (tmp_path / "new/inner/prices.py").touch()
    first = asyncio.ensure_future(anext(changed_sources([tmp_path])))
    await asyncio.sleep(0)  # the task's first step starts the watcher
    (tmp_path / "new").rename(tmp_path / "shop")
    assert await first == {str(tmp_path / "shop/inner/prices.py")}
