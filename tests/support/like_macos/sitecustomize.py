"""Takes from a Python process what macOS lacks, and adds F_FULLFSYNC. Used through PYTHONPATH.

Each full sync appends a byte to the file that $FULL_SYNCS names.
"""

import errno
import fcntl
import os
import resource
import select
import socket
import sys
import time

_LACKING = {
    os: """fdatasync posix_fallocate posix_fadvise POSIX_FADV_DONTNEED memfd_create eventfd pipe2
        pidfd_open getxattr setxattr listxattr removexattr sched_getaffinity sched_setaffinity
        getrandom copy_file_range splice waitid O_PATH O_TMPFILE O_DIRECT O_NOATIME""",
    time: "CLOCK_BOOTTIME",
    select: "epoll",
    socket: """TCP_KEEPIDLE TCP_QUICKACK TCP_CORK TCP_USER_TIMEOUT TCP_DEFER_ACCEPT TCP_INFO
        SO_PEERCRED SOCK_NONBLOCK SOCK_CLOEXEC""",
    resource: "prlimit",
}
for module, names in _LACKING.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
# On Linux, Python has defined this function with `sched_getaffinity`, which is now gone.
os.process_cpu_count = os.cpu_count


def _without_proc_and_linux_calls(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))
    if event == "ctypes.dlsym" and arguments[1] in ("prctl", "memfd_create"):
        raise AttributeError(arguments[1])


sys.addaudithook(_without_proc_and_linux_calls)

fcntl.F_FULLFSYNC = 51
_fcntl, _fsync = fcntl.fcntl, os.fsync


def _with_full_sync(descriptor, command, *argument):
    if command != fcntl.F_FULLFSYNC:
        return _fcntl(descriptor, command, *argument)
    with open(os.environ["FULL_SYNCS"], "ab") as counter:  # noqa: PTH123
        counter.write(b".")
    _fsync(descriptor)
    return 0


def _not_durable(_descriptor):
    raise AssertionError("on macOS, fsync leaves the bytes in the drive's cache")


fcntl.fcntl, os.fsync = _with_full_sync, _not_durable
