"""A small program that executes a command, and has it end with the process that started it.

It calls prctl(PR_SET_PDEATHSIG). That is not done between fork and exec of the parent, which may
have threads. The parent may end before prctl is called, so its process id is checked afterwards.
Only Linux has prctl; elsewhere a watchdog process polls the parent for as long as the command runs.
"""

from __future__ import annotations

from signal import Signals


def launcher(signal: Signals, owner: tuple[int, int] | None = None) -> str:
    """Return the program, for ``python -c PROGRAM PARENT_PID COMMAND…``.

    The command gets `signal` when the parent ends. It runs as `owner`, a user id and a group id.
    """
    return f"""\
import ctypes, os, sys, time
parent = int(sys.argv[1])
command = os.getpid()
libc = ctypes.CDLL(None)
owner = {owner}
if owner and os.getuid() != owner[0]:  # first, since it would undo prctl
    os.setgroups([]), os.setgid(owner[1]), os.setuid(owner[0])
if hasattr(libc, "prctl"):
    libc.prctl(1, {signal.value})
elif not os.fork():
    os.closerange(0, 1024)
    while os.getppid() == command:
        try:
            os.kill(parent, 0)
        except PermissionError:
            pass  # the parent runs as root
        except ProcessLookupError:
            os.kill(command, {signal.value})
        time.sleep(0.1)
    os._exit(0)
os.getppid() == parent or sys.exit("its parent is gone")
os.execvp(sys.argv[2], sys.argv[2:])
"""
