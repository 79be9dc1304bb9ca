"""Unpacks the identity in ``CIPHERMQ_IDENTITY_SECRET`` into a private temporary directory.

OpenSSL reads keys only from files. All of a user's processes on one machine share the directory,
and with it the renewed certificate, the CRL and the pins, until the machine loses its files.
"""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from ciphermq._common import clock, disk, system
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists
from ciphermq.errors import IdentityError, IdentityNotWritten
from ciphermq.identity import enrol, variable_value
from ciphermq.identity.bundle import Bundle
from ciphermq.identity.variable import DIRECTORY_PREFIX, SECRET_VARIABLE

_SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - we check the owner of our directory there
"""A directory that stays writable in a container with a read-only root file system."""


@holds_secrets
def find(name: str | None) -> Path | None:
    """Return the directory of the variable's identity, or None if its name is not `name`.

    A `name` of None matches any identity. The identity is unpacked unless another process has done
    so. Raises `IdentityError` if the value is unusable, or can't be stored safely.
    """
    exported = variable_value.decode(os.environ[SECRET_VARIABLE])
    if name not in (None, exported.name):
        return None
    # Each value gets its own directory, so a new value never meets the files of the previous one.
    digest = sha256(b"%d %s" % (system.user_id(), msgspec.msgpack.encode(exported))).hexdigest()
    path = _temporary_directory() / f"{DIRECTORY_PREFIX}{digest[:32]}"
    with disk.writing(path):
        if not os.path.lexists(path):
            # The directory appears whole or not at all, so a process that loses a race can use it.
            with suppress(FileExistsError):
                enrol.import_identity(exported, path, clock.now_ms())
        _check_private(path)
        _restore_missing_files(path, exported)
    return path


def _temporary_directory() -> Path:
    # Python's last resort is the working directory, which a web server may serve or a build may
    # archive. So we never put the keys there.
    with suppress(FileNotFoundError):
        found = Path(tempfile.gettempdir())
        if found != Path.cwd() or str(found) in (os.environ.get("TMPDIR"), "/tmp"):  # noqa: S108
            return found
    if os.access(_SHARED_MEMORY, os.W_OK | os.X_OK):
        return _SHARED_MEMORY
    raise IdentityNotWritten(
        f"the identity in {SECRET_VARIABLE} can't be unpacked, because no temporary directory is "
        "writable: mount one, and name it in TMPDIR"
    )


def _check_private(path: Path) -> None:
    # Another user may have seen the directory's name, and made a directory of that name after ours
    # was deleted. That user could give us a false CA or false pins.
    found = path.lstat()
    is_shared = system.mode_of(path, found) & (stat.S_IRWXG | stat.S_IRWXO)
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != system.user_id() or is_shared:
        raise IdentityError(
            f"the identity in {SECRET_VARIABLE} can't be unpacked, because {path} is not this "
            "user's private directory: delete it, or name another place in TMPDIR"
        )


def _restore_missing_files(path: Path, exported: Bundle) -> None:
    """Write the files again that a cleaner of temporary files has deleted because of their age."""
    for part, data in exported.files.items():
        if not exists(path / part):
            disk.make_private_directory((path / part).parent)
            with suppress(FileExistsError):
                disk.write_file(path / part, data)
