"""The program of each process that ``ciphermq dev`` starts: the broker, or one service.

Its arguments are the descriptor of a control socket and, for a service, the target. The socket
carries one JSON value a line:

1. The child imports the service, and sends its `name` and `senders`.
2. The supervisor adds their identities, and sends the service's `identity` and the broker's `url`.
3. Whenever the supervisor sends `changed` files, the child answers with one that it has imported.

The socket closes if the supervisor is killed, and the child then ends by itself.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from types import ModuleType
from typing import Final

from ciphermq.cli.common.connection_options import DEFAULT_TIMEOUT, ConnectionOptions
from ciphermq.cli.common.errors import ending
from ciphermq.cli.messages.run import load_service, run_service, running_application
from ciphermq.client.environment import HOME_VARIABLE, IDENTITY_VARIABLE, URL_VARIABLE

# ruff: noqa: SLF001 - a service shows its handlers only to CipherMQ's own code

DEV_STOP_TIMEOUT: Final = 10.0  # limit
"""How long `ciphermq dev` lets a process finish before it kills it. A developer is waiting, and an
interrupted handler gets its message again."""


class SupervisorLink:
    """The child's end of the control socket, which a thread reads."""

    def __init__(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)
        self._descriptor = descriptor
        self._answers: SimpleQueue[dict[str, str]] = SimpleQueue()
        threading.Thread(target=self._serve, name="ciphermq dev", daemon=True).start()

    def request_access(self, name: str, senders: list[str]) -> tuple[str, str]:
        """Wait until the service and its senders have identities. Return its own, and the URL."""
        self._send({"name": name, "senders": senders})
        answer = self._answers.get()
        return answer["identity"], answer["url"]

    def _send(self, message: object) -> None:
        with os.fdopen(self._descriptor, "w", closefd=False) as stream:
            stream.write(json.dumps(message) + "\n")

    def _serve(self) -> None:
        with suppress(OSError), os.fdopen(self._descriptor, "rb", closefd=False) as stream:
            for message in map(json.loads, stream):
                if "changed" in message:
                    self._send(_first_imported(message["changed"]))
                else:
                    self._answers.put(message)
        os.killpg(os.getpid(), signal.SIGTERM)
        time.sleep(DEV_STOP_TIMEOUT)
        os.killpg(os.getpid(), signal.SIGKILL)


def _first_imported(paths: Iterable[str]) -> str:
    """One of the files that this process has imported, or the empty string."""
    modules = [each for each in sys.modules.copy().values() if issubclass(type(each), ModuleType)]
    # `getattr` would make a lazy module load itself.
    files = [object.__getattribute__(each, "__dict__").get("__file__") for each in modules]
    imported = {os.path.realpath(file) for file in files if isinstance(file, str)}
    return min(imported.intersection(map(os.path.realpath, paths)), default="")


def _set_up_django() -> None:
    """Set up the Django project of the current directory, if there is one.

    Only manage.py knows the settings, and it may also extend the path or read a .env file. So it
    is run, with a command that does nothing else.
    """
    manage = Path("manage.py").absolute()
    if not manage.is_file() or b"execute_from_command_line" not in manage.read_bytes():
        return
    sys.path.insert(0, str(manage.parent))
    sys.argv = [str(manage), "shell", "--verbosity=0", "--command=pass"]
    try:
        runpy.run_path(str(manage), run_name="__main__")
    except SystemExit as request:
        if request.code:
            raise


def _run_service(link: SupervisorLink, target: str) -> None:
    home = os.environ[HOME_VARIABLE]
    with running_application():
        _set_up_django()
        service = load_service(target)
        senders = [name for each in service._handlers.values() for name in each.senders]
        identity, url = link.request_access(service.name, senders)
        # The application may have read a .env file, and its handlers may have clients of their own.
        os.environ.update({HOME_VARIABLE: home, IDENTITY_VARIABLE: identity, URL_VARIABLE: url})
        service._identity = identity
        service._url = url
        run_service(service, ConnectionOptions(None, None, None, None, DEFAULT_TIMEOUT), None, None)


def main(descriptor: str, target: str | None = None) -> int:
    """Run the service `target`, or else the broker. Return the exit status."""
    link = SupervisorLink(int(descriptor))
    with ending(as_json=False) as end:
        if target is None:
            from ciphermq.cli.broker.server import server

            server(home=Path(os.environ[HOME_VARIABLE]), as_json=True)
        else:
            _run_service(link, target)
    return end.status
