"""Puts this program into network and mount namespaces of its own.

Hosts and file systems that it makes there are seen by nobody else. The kernel removes them with the
last process of the run, however that ends.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

DIRECTORY: Final = Path("/run")
"""An empty file system in memory, once this program is isolated."""

_OUTSIDE: Final = "FAULTS_OUTSIDE"
"""The variable that names the network namespace from which this program was started."""
_UNSHARE: Final = ("unshare", "--net", "--mount", "sh", "-ec")
_PREPARE: Final = 'mount -t tmpfs -o mode=755 none "$0"; ip link set lo up; exec "$@"'


def isolate(module: str, words: Sequence[str]) -> str:
    """Run ``python -m MODULE WORDS`` isolated, in place of this program.

    This returns only if it is isolated already, then an empty string, or if it can't be: why.
    """
    here = str(Path("/proc/self/ns/net").readlink())
    if os.environ.get(_OUTSIDE, here) != here:
        return ""
    if os.geteuid():
        return "only root can make hosts and disks on this machine"
    for program in ("ip", "unshare", "nsenter"):
        if shutil.which(program) is None:
            return f"{program} is missing (Debian: apt install iproute2 util-linux)"
    tried = subprocess.run(
        [*_UNSHARE, _PREPARE, str(DIRECTORY), "true"], capture_output=True, text=True, check=False
    )
    if tried.returncode:
        return f"the kernel refuses namespaces ({tried.stderr.strip()})"
    os.environ[_OUTSIDE] = here
    command = [*_UNSHARE, _PREPARE, str(DIRECTORY), sys.executable, "-m", module, *words]
    return os.execvp(command[0], command)
