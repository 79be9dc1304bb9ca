"""The command ``ciphermq``, also as ``python -m ciphermq`` where it is not on the path, and the
entry points of the extensions' programs."""

import gc
import os
import sys
from collections.abc import Callable
from typing import Final

from ciphermq._common.extensions import Seam
from ciphermq._common.installed import needing
from ciphermq._common.terminal import has_terminal
from ciphermq.errors import NotInstalled

PROGRAMS: Final = Seam[Callable[[], None]]("programs")
"""A program's main function. Its script outlasts a deleted extension, and must then say so."""

_FIRST_COLLECTION: Final = 150_000
"""Net allocations before the first garbage collection: more than a short command makes."""


def main() -> None:
    """Run the command line, if the packages it needs are installed."""
    # A start makes many objects that stay. Searching them for garbage, again and again while
    # modules load and once more at the exit, would take a fifth of a short command's time.
    _postpone_collection()
    _end_on_sigterm()
    if sys.argv[1:2] == ["server"]:
        _survive_reloads()
    try:
        with needing("the command line"):
            from ciphermq.cli.main import main as run
    except NotInstalled as error:
        sys.stderr.write(f"ciphermq: {error}\n")
        sys.exit(2)
    try:
        run()
    finally:
        gc.freeze()


def _end_on_sigterm() -> None:
    """The kernel drops a signal for a container's first process, unless that has a handler."""
    if os.getpid() == 1:
        import signal

        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


def _survive_reloads() -> None:
    """Keep SIGHUP from ending a server that still imports its modules, unless its terminal closes.

    The signal asks for a reload, and the server has yet to read its files.
    """
    import signal

    attended = has_terminal()

    def hung_up(number: int, _: object) -> None:
        if attended and not has_terminal():
            sys.exit(128 + number)

    # Not SIG_IGN, by which the server recognises nohup.
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, hung_up)


def _postpone_collection() -> None:
    """Only the first is late: garbage would pile up in a command that runs for days."""
    usual = gc.get_threshold()

    def restore(*_: object) -> None:
        gc.set_threshold(*usual)
        gc.callbacks.remove(restore)

    gc.set_threshold(_FIRST_COLLECTION)
    gc.callbacks.append(restore)


def proxy() -> None:
    """Run ``ciphermq-proxy``."""
    _run_program("ciphermq-proxy", extension="proxy")


def amqpprox() -> None:
    """Run the proxy under the name ``amqpprox``."""
    _run_program("amqpprox", extension="proxy")


def _run_program(name: str, *, extension: str) -> None:
    _end_on_sigterm()
    _survive_reloads()
    try:
        run = PROGRAMS.get(name, needed_by=name, extension=extension)
    except NotInstalled as error:
        sys.stderr.write(f"{name}: {error}\n")
        sys.exit(2)
    run()


if __name__ == "__main__":
    main()
