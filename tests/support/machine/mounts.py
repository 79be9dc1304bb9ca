"""Volumes as Kubernetes fills them, and file systems that root can't write to either."""

from __future__ import annotations

import itertools
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciphermq.identity import bundle

DATA = "..data"
_generations = itertools.count()
# The shell remounts the file system with each line of options that it reads. The kernel refuses
# `ro` while a file is open for writing, as a client's thread may have one for a moment.
_MOUNT = (
    'mount -t tmpfs -o size="$2" none "$1" && echo mounted && '
    "while read -r options; do tries=0; "
    'until mount -o "remount,bind,$options" "$1"; do '
    "[ $((tries += 1)) -lt 600 ] || exit; sleep 0.1; done; echo done; done"
)


def project(volume: Path, files: Mapping[str, bytes], mode: int = 0o440) -> Path:
    """Put `files` into `volume` in the steps of the kubelet: a new directory, the link to it, the
    links of new files, and then the removal of the old ones."""
    generation = volume / f"..{next(_generations)}"
    generation.mkdir(parents=True)
    for name, data in files.items():
        (generation / name).write_bytes(data)
        (generation / name).chmod(mode)
    link, next_link = volume / DATA, volume / f"{DATA}_tmp"
    old = volume / link.readlink() if link.is_symlink() else None
    next_link.symlink_to(generation.name)
    next_link.replace(link)
    for name in files:
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"{DATA}/{name}")
    for each in list(volume.iterdir()):
        if not each.exists():
            each.unlink()
    if old is not None:
        shutil.rmtree(old)
    return volume


def secret_of(identity: Path) -> dict[str, bytes]:
    """The Secret that is made of what `ciphermq identity mount` writes."""
    return {name.replace("/", "."): data for name, data in bundle.collect(identity).items()}


class Volume:
    """A file system at `path`, in a helper process's mount namespace."""

    def __init__(self, keeper: subprocess.Popen[bytes], directory: Path) -> None:
        self._keeper = keeper
        self.path = Path(f"/proc/{keeper.pid}/root{directory}")

    def remount(self, options: str) -> None:
        """Make it read-only (``ro``) or writable (``rw``)."""
        assert self._keeper.stdin is not None
        assert self._keeper.stdout is not None
        self._keeper.stdin.write(f"{options}\n".encode())
        self._keeper.stdin.flush()
        assert self._keeper.stdout.readline()

    def fill(self) -> Path:
        """Take all free space with one file, and return that."""
        filler = self.path / "filler"
        with pytest.raises(OSError, match="No space"), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 16))
        return filler


@contextmanager
def volume(directory: Path, size: int = 8 << 20, *, owner: Path | None = None) -> Iterator[Volume]:
    """Mount an in-memory file system over the new `directory`. It needs no privileges; the test is
    skipped if the kernel forbids it. It belongs to the user who owns the path `owner`."""
    directory.mkdir()
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", _MOUNT, "sh"]
    if shutil.which("unshare") is None:
        pytest.skip("needs mount namespaces for users")
    with subprocess.Popen(
        [*command, str(directory), str(size)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        user=owner.stat().st_uid if owner else None,
        group=owner.stat().st_gid if owner else None,
    ) as keeper:
        assert keeper.stdout is not None
        if not keeper.stdout.readline():
            pytest.skip("needs mount namespaces for users")
        yield Volume(keeper, directory)
