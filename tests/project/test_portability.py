"""Only `_common/system` knows which operating system runs the code.

One POSIX-only name elsewhere would break an import or a command on Windows, and no test on Linux
would notice.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[2] / "src" / "ciphermq"

NOT_PORTABLE = (
    "_common/system/",
    # These parts are refused on Windows:
    "cli/demo/lost_broker.py",
    "cli/systemd/",
    "cluster/",
    "crypto/keystore/pkcs11/",
    "proxy/",
    "tables/",
    "testing/postgres.py",
    "testing/rabbitmq.py",
    "zmq/",
)
"""The beginnings of the paths that may use any name."""

FORBIDDEN = re.compile(
    r"""
    (fcntl|grp|msvcrt|platform|pty|pwd|resource|syslog|termios|tty|uvloop|winreg)(\..*)?
    | ciphermq\._common\.system\.(posix|windows|WINDOWS)\b.*
    | sys\.(platform|getwindowsversion)
    | os\.(
        name | open | O_(?!(RDONLY|WRONLY|RDWR|APPEND|CREAT|EXCL|TRUNC)$)\w+
        | [fl]?chown | fchmod | \w+xattr | [gs]ete?[ug]id | [gs]etgroups | umask
        | p(read|write)v? | (read|write)v | f(data)?sync | sync | posix_\w+ | f?statvfs | lockf
        | memfd_create | mkfifo | pipe2 | link | remove | rename | replace | unlink
        | fork\w* | register_at_fork | kill(pg)? | [gs]etpg\w+ | [gs]etsid | wait\w* | exec\w+
        | sched_\w+ | sysconf | uname | nice | getloadavg
    )
    | shutil\.(rmtree|move|chown)
    | signal\.(SIG(?!(INT|TERM|_IGN|_DFL)$)\w+|pthread_\w+|siginterrupt|alarm|[gs]etitimer|pause)
    | select\.(?!select$)\w+
    | socket\.(AF_UNIX|SO_PEERCRED|SO_REUSEPORT|MSG_(?!PEEK)\w+|TCP_(?!NODELAY)\w+)
    | time\.(CLOCK_\w+|clock_\w+|tzset)
    | mmap\.(MAP|PROT|MADV)_\w+
    | asyncio\.\w*unix\w*
    """,
    re.VERBOSE,
)
"""Names that some system lacks, or that mean something else there."""

FORBIDDEN_ATTRIBUTES = {
    "st_ctime",
    "st_ctime_ns",
    "st_blocks",
    "hardlink_to",
    "add_reader",
    "add_writer",
}
FORBIDDEN_KEYWORDS = {"start_new_session", "pass_fds", "preexec_fn", "process_group", "dir_fd"}
PROBED_MODULES = {"os", "select", "signal", "socket", "time"}

ALLOWED = {
    # Only root runs these calls, and no user is root on Windows.
    "_common/ownership.py": {"os.open", "dir_fd"},
    # A broker has the loop of `system.new_loop`, and Celery has a loop of its own.
    "transport/client_hello.py": {"add_reader"},
    "transport/listener.py": {"add_reader"},
    "kombu/transport.py": {"add_reader"},
    # This check comes before any import of ours.
    "__init__.py": {"sys.platform"},
    # The refusals, and the rules for names:
    "_common/linux_only.py": {"ciphermq._common.system.WINDOWS"},
    "_common/file_names.py": {"ciphermq._common.system.WINDOWS"},
    # The rules for text from PowerShell, which would change what works on Linux:
    "_common/streams.py": {"ciphermq._common.system.WINDOWS"},
    "_common/textfile.py": {"ciphermq._common.system.WINDOWS"},
    "cli/messages/lines.py": {"ciphermq._common.system.WINDOWS"},
}


def imported_names(tree: ast.Module) -> dict[str, str]:
    found = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            found |= {
                alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names
            }
    return found


def unportable_names(text: str) -> Iterator[str]:
    tree = ast.parse(text)
    imported = imported_names(tree)
    yield from filter(FORBIDDEN.fullmatch, imported.values())
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name) if name in FORBIDDEN_ATTRIBUTES:
                yield name
            case ast.Attribute(value=ast.Name(id=owner), attr=name) if owner in imported:
                if FORBIDDEN.fullmatch(full := f"{imported[owner]}.{name}"):
                    yield full
            case ast.keyword(arg=name) if name in FORBIDDEN_KEYWORDS:
                yield name
            case ast.Call(
                func=ast.Name(id="hasattr" | "getattr"),
                args=[ast.Name(id=owner), ast.Constant(), *_],
            ) if imported.get(owner) in PROBED_MODULES:
                yield f"a probe of {owner}"
            case (
                ast.Call(func=ast.Attribute(attr="unlink" as name), args=[])
                | ast.Call(func=ast.Attribute(attr="rename" as name), args=[_])
            ):
                yield f"Path.{name}"


@pytest.mark.long
def test_only_the_module_system_has_names_that_differ_between_systems() -> None:
    paths = [path.relative_to(SOURCE).as_posix() for path in SOURCE.rglob("*.py")]
    assert len(paths) > 100
    found = {
        path: set(unportable_names((SOURCE / path).read_text())) - ALLOWED.get(path, set())
        for path in paths
        if not path.startswith(NOT_PORTABLE)
    }
    assert {path: names for path, names in found.items() if names} == {}


def exported_names(side: str) -> dict[str, list[str]]:
    """The `__all__` of each module in `system`'s package `side`, read without importing it."""
    return {
        path.name: ast.literal_eval(node.value)
        for path in (SOURCE / "_common" / "system" / side).glob("*.py")
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
    }


def test_posix_and_windows_offer_the_same_names() -> None:
    assert exported_names("posix") == exported_names("windows") != {}


@pytest.mark.parametrize(
    "text",
    [
        "import fcntl",
        "from os import pread",
        "import os; os.O_CLOEXEC",
        "import os; os.open(path, os.O_RDONLY)",
        "import os; hasattr(os, 'fork')",
        "import signal as s; s.SIGHUP",
        "import sys; sys.platform == 'darwin'",
        "from ciphermq._common import system; system.WINDOWS",
        "from ciphermq._common.system.posix import files",
        "Popen(words, start_new_session=True)",
        "path.stat().st_ctime",
        "path.unlink(missing_ok=True)",
        "path.rename(other)",
    ],
)
def test_each_kind_of_difference_is_found(text: str) -> None:
    assert len(list(unportable_names(text))) == 1
