"""Simulated Nitrokey HSMs below the real OpenSC, so that labels, slots and errors are OpenSC's own.

OpenSC loads pcsc_reader.c in place of pcsc-lite, and so never sees this machine's real readers.
Each device is a `SmartCard` in a process of its own. A thread won't do, because python-pkcs11 holds
the GIL while it finalises a module, and OpenSC talks to the card at that time.

`TESTED_OPENSC` names another `opensc-pkcs11.so` than the installed one.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from support.security.smart_card import Instruction, SmartCard, Status

PIN = "648219"
LABEL = "SmartCard-HSM"
_TESTS = Path(__file__).parents[2]


class Nitrokey:
    """Controls one device. The methods with the same names in `_Device` do the work."""

    def __init__(self, process: subprocess.Popen[str], serial: str) -> None:
        self._process = process
        self.serial = serial

    def plug_in(self) -> None:
        self._ask("plug_in")

    def unplug(self) -> None:
        self._ask("unplug")

    def set_label(self, label: str) -> None:
        self._ask("set_label", label)

    def refuse(self, instruction: Instruction, status: Status | None) -> None:
        """Answer `instruction` with `status` from now on, or as usual if `status` is None."""
        self._ask("refuse", instruction, status)

    def attempts_left(self) -> int:
        """Return how many wrong PINs lock the card."""
        return self._ask("attempts_left")

    def key_count(self) -> int:
        return self._ask("key_count")

    def _ask(self, *words: object) -> Any:
        print(json.dumps(words), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())


class OpenSc:
    """A copy of OpenSC's module, which sees only the devices from `connect`."""

    def __init__(self, directory: Path, module: str, reader: Path, stack: ExitStack) -> None:
        # The path of a socket may have only 107 bytes, and pytest's directories can be longer.
        self._readers = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="readers-")))
        self._stack = stack
        self._reader = reader
        self._config = directory / "opensc.conf"
        # The loader treats a copy as another module, so no test inherits another's state.
        self.module = str(shutil.copy(module, directory))
        self.environment = {
            "OPENSC_CONF": str(self._config),
            "SIMULATED_READERS": str(self._readers),
            "CIPHERMQ_PKCS11_MODULE": self.module,
            "XDG_CACHE_HOME": str(directory),
        }
        self.configure()

    def configure(self, settings: str = "") -> None:
        """Write OpenSC's configuration, with further `settings`."""
        driver = f'reader_driver pcsc {{ provider_library = "{self._reader}"; }}'
        self._config.write_text(f"app default {{\n{driver}\n{settings}\n}}\n")

    def connect(self, serial: str, pin: str = PIN) -> Nitrokey:
        """Plug in a new device."""
        process = subprocess.Popen(
            [sys.executable, "-m", __name__, self._readers / serial, serial, pin],
            env={**os.environ, "PYTHONPATH": str(_TESTS)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._stack.enter_context(process)  # the process ends when its input is closed
        device = Nitrokey(process, serial)
        device.plug_in()
        return device


def installed_module() -> str | None:
    """Return the path of OpenSC's module, or None if the module or a C compiler is missing."""
    found = [*Path("/usr/lib").glob("*/opensc-pkcs11.so"), *Path("/usr").glob("*/opensc-pkcs11.so")]
    if sys.platform != "linux" or not found or not shutil.which("cc"):
        return None
    return os.environ.get("TESTED_OPENSC") or str(found[0])


def compile_reader(directory: Path) -> Path:
    library = directory / "pcsc_reader.so"
    source = Path(__file__).with_name("pcsc_reader.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    return library


@contextmanager
def running_opensc(directory: Path, module: str, reader: Path) -> Iterator[OpenSc]:
    with ExitStack() as stack:
        yield OpenSc(directory, module, reader, stack)


# --- in the device's process ----------------------------------------------------------------------


class _Device:
    """Serves a card on a Unix socket, in the protocol that pcsc_reader.c describes."""

    def __init__(self, path: str, serial: str, pin: str) -> None:
        self._path = Path(path)
        self._card = SmartCard(serial, pin)
        self._transaction = threading.RLock()
        self._sockets: list[socket.socket] = []

    def plug_in(self) -> None:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.bind(str(self._path))
        listener.listen()
        self._sockets.append(listener)
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def unplug(self) -> None:
        self._path.unlink()
        while self._sockets:
            with suppress(OSError):  # the other end has closed it
                self._sockets.pop(0).shutdown(socket.SHUT_RDWR)
        self._card.is_logged_in = False

    def set_label(self, label: str) -> None:
        self._card.set_label(label)

    def refuse(self, instruction: int, status: int | None) -> None:
        self._card.refusals.pop(instruction, None)
        if status is not None:
            self._card.refusals[instruction] = status

    def attempts_left(self) -> int:
        return self._card.attempts_left

    def key_count(self) -> int:
        return len(self._card.keys)

    def _accept(self, listener: socket.socket) -> None:
        with listener, suppress(OSError):
            while True:
                connection, _ = listener.accept()
                self._sockets.append(connection)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError), ExitStack() as transaction:
            while packet := connection.recv(1 << 17):
                if packet == b"B":
                    transaction.enter_context(self._transaction)
                elif packet == b"E":
                    transaction.close()
                elif packet != b"S":
                    with self._transaction:
                        packet = self._card.answer(packet)
                connection.send(packet)


if __name__ == "__main__":
    device = _Device(*sys.argv[1:])
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(device, method)(*arguments)), flush=True)
