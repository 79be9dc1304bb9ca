"""Gets a secret from a key service, by a shell command that prints it.

Commands come only from the environment and from a server's configuration, never from an identity,
which may have been imported from anybody.

Neither a command nor its output appears in an error or a log: the command may hold a token, and a
failing one may print the secret to either stream.
"""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ciphermq._common import clock, limits, textfile
from ciphermq.errors import KeyServiceFailed

KEY_SERVICE_TIMEOUT: Final = 30.0  # limit
"""Seconds in which a command must print a secret and end."""

MAX_KEY_SERVICE_OUTPUT: Final = 64 * limits.KIB  # limit
"""What such a command may print, to each of its two streams."""

POSTGRES_PASSWORD_COMMAND: Final = "CIPHERMQ_POSTGRES_PASSWORD_COMMAND"  # noqa: S105 - a name

_POLL: Final = 0.05
_NOT_RUN: Final = {126: "a program can't be run", 127: "a program is not installed"}
"""The shell's own exit statuses."""
_CAUSES: Final = {
    "the service can't be reached": (
        "connection refused", "could not connect", "no such host", "no route to host",
        "timeout", "timed out", "deadline exceeded",
    ),
    "the service is sealed": ("is sealed",),
    "the service refuses this client": (
        "permission denied", "accessdenied", "access denied", "code: 403", "invalid token",
        "token expired", "expiredtoken", "unable to locate credentials",
    ),
    "the service can't decrypt the wrapped secret": (
        "invalid ciphertext", "invalidciphertext", "message authentication failed",
        "key not found",
    ),
    "the service's certificate is not trusted": ("x509:", "certificate verify failed"),
    _NOT_RUN[127]: (": not found", "command not found"),
    "a file is missing": ("no such file",),
}  # fmt: skip
"""What an error says in place of the command's own words, by the phrases in these."""


def fetch_secret(command: str, setting: str) -> str:
    """Run `command` with ``/bin/sh``, and return the first line of its output that is not blank.

    Raises `KeyServiceFailed`, which calls the command `setting`.
    """
    try:
        # A session of its own: no prompt can wait at the terminal, and all of a pipeline is ended.
        process = subprocess.Popen(  # noqa: S603 - the operator's own command
            ["/bin/sh", "-c", command.strip()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
    except (OSError, ValueError) as error:
        raise KeyServiceFailed(f"{setting}: the command can't be started: {error}") from None
    with process:
        try:
            with _guarded(process.pid, setting):
                output, complaints = _outputs(process, setting)
        except BaseException:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
    if status := process.returncode:
        ending = f"ended with status {status}" if status > 0 else f"was killed by signal {-status}"
        raise _failure(setting, ending, _NOT_RUN.get(status) or _cause(complaints))
    secret = _first_line(output)
    if secret is None:
        raise _failure(setting, "printed something that is not UTF-8 text", None)
    if not secret:
        # The status of a pipeline is that of its last command, so this is the usual failure.
        raise _failure(setting, "printed no secret", _cause(complaints))
    if len(textfile.decode(output).strip().split("\n")) > 1:
        from ciphermq._common.telemetry import get_logger

        # A notice before the secret would become a new passphrase that anybody can guess.
        get_logger("key_service").warning(
            "the command has printed several lines, and the first is taken as the secret: make it "
            "print the secret alone",
            setting=setting,
        )
    return secret


def from_environment(variable: str) -> str | None:
    """The secret in the environment's `variable`, or else from the command in `variable` with the
    suffix ``_COMMAND``; None when neither is set. Raises `KeyServiceFailed`."""
    for setting, command in command_for(variable).items():
        return fetch_secret(command, setting)
    return os.environ.get(variable)


def command_for(variable: str) -> dict[str, str]:
    """The command that `from_environment` runs, by the name of its setting; empty if none."""
    return {} if os.environ.get(variable) else command_in(f"{variable}_COMMAND")


def command_in(setting: str) -> dict[str, str]:
    """The command in the environment's variable `setting`, by that name; empty if none."""
    command = os.environ.get(setting, "").strip()
    return {setting: command} if command else {}


@contextmanager
def _guarded(group: int, setting: str) -> Iterator[None]:
    """Have the process group `group` killed if this process ends within the block.

    No signal that ends this process reaches the command's session, and a library can't install
    handlers. So a second shell waits for the end of a pipe that only this process has open.
    """
    try:
        guard = subprocess.Popen(  # noqa: S603 - a fixed command
            ["/bin/sh", "-c", f"read -r _; kill -9 -{group}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={},
            start_new_session=True,
        )
    except OSError as error:
        raise KeyServiceFailed(f"{setting}: the command can't be started: {error}") from None
    with guard:
        try:
            yield
        finally:
            guard.kill()  # before its pipe is closed: an agent that the command has started stays


def _outputs(process: subprocess.Popen[bytes], setting: str) -> tuple[bytes, bytes]:
    """The standard output and error of `process`, once it has ended. An agent that it has started
    may keep them open, so their end is not waited for."""
    deadline = clock.source.monotonic() + KEY_SERVICE_TIMEOUT
    outputs = bytearray(), bytearray()
    with selectors.DefaultSelector() as selector:
        for stream, output in zip((process.stdout, process.stderr), outputs, strict=True):
            assert stream is not None  # noqa: S101 - both are pipes
            selector.register(stream, selectors.EVENT_READ, output)
        while clock.source.monotonic() < deadline:
            ended = process.poll() is not None
            ready = selector.select(0 if ended else _POLL)
            if ended and not ready:
                return bytes(outputs[0]), bytes(outputs[1])
            for key, _ in ready:
                if not (data := os.read(key.fd, MAX_KEY_SERVICE_OUTPUT)):
                    selector.unregister(key.fileobj)
                key.data.extend(data)
                if len(key.data) > MAX_KEY_SERVICE_OUTPUT:
                    raise _failure(setting, f"printed over {MAX_KEY_SERVICE_OUTPUT} bytes", None)
    what = f"did not end within {KEY_SERVICE_TIMEOUT:g} s, and was killed"
    raise _failure(setting, what, _cause(outputs[1]))


def _first_line(output: bytes) -> str | None:
    # A `UnicodeDecodeError` holds the bytes, so it must not become the context of our error.
    try:
        return textfile.first_line(textfile.decode(output).split("\n"))
    except UnicodeDecodeError:
        return None


def _cause(complaints: bytes | bytearray) -> str | None:
    text = complaints.decode(errors="replace").lower()
    found = (cause for cause, phrases in _CAUSES.items() if any(each in text for each in phrases))
    return next(found, None)


def _failure(setting: str, what: str, cause: str | None) -> KeyServiceFailed:
    return KeyServiceFailed(
        f"{setting}: the command {what}{f': {cause}' if cause else ''}. Its output is not shown, "
        "since it may hold the secret: run it by hand to see more"
    )
