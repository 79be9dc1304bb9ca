"""Loads PKCS#11 modules through python-pkcs11, and translates their errors.

The types of python-pkcs11 stay in this package. Its errors become::

    the device or its session is gone           `Stale`: open another session, once
    the device is not there                     `TokenAway`: it may come back
    the PIN is wrong, expired, locked           `PinError`: never tried again
    everything else                             `TokenError`, with the module's own word
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from pkcs11 import _pkcs11, exceptions

from ciphermq.errors import PinError, TokenAway, TokenError

MODULE_VARIABLE: Final = "CIPHERMQ_PKCS11_MODULE"

KNOWN_MODULES: Final = (
    "/usr/lib/x86_64-linux-gnu/opensc-pkcs11.so",
    "/usr/lib/aarch64-linux-gnu/opensc-pkcs11.so",
    "/usr/lib64/opensc-pkcs11.so",
    "/usr/lib/opensc-pkcs11.so",
    "/usr/lib/softhsm/libsofthsm2.so",
    "/usr/lib64/softhsm/libsofthsm2.so",
    "/usr/lib/libsofthsm2.so",
)
"""Where distributions install the modules for smart cards (OpenSC: Nitrokey HSM) and SoftHSM."""

_GONE: Final = (
    exceptions.DeviceError,
    exceptions.DeviceMemory,
    exceptions.DeviceRemoved,
    exceptions.FunctionFailed,
    exceptions.GeneralError,
    exceptions.KeyHandleInvalid,
    exceptions.ObjectHandleInvalid,
    exceptions.OperationActive,
    exceptions.OperationNotInitialized,
    exceptions.SessionClosed,
    exceptions.SessionHandleInvalid,
    exceptions.SlotIDInvalid,
    exceptions.TokenNotPresent,
    exceptions.TokenNotRecognised,
    exceptions.UserNotLoggedIn,
)
"""Errors of a device that was unplugged, or unplugged and put back; each device reports another.
The general ones are included because OpenSC and SoftHSM use them for a missing token."""

_PIN: Final = (
    exceptions.PinExpired,
    exceptions.PinIncorrect,
    exceptions.PinInvalid,
    exceptions.PinLenRange,
    exceptions.PinLocked,
    exceptions.PinTooWeak,
    exceptions.UserPinNotInitialized,
)


_CONTENT: Final = (
    exceptions.DataInvalid,
    exceptions.DataLenRange,
    exceptions.EncryptedDataInvalid,
    exceptions.EncryptedDataLenRange,
    exceptions.FunctionFailed,
    exceptions.GeneralError,
)
"""Errors for a ciphertext that does not decrypt. SoftHSM only reports a general failure, as it does
for a missing token."""


_LOGIN_MISSED: Final = (exceptions.UserNotLoggedIn, exceptions.OperationNotInitialized)
"""Errors when the PIN is needed, and when the token accepts none now."""

_IN_USE: Final = "(already initial"
"""How python-pkcs11 reports CKR_CRYPTOKI_ALREADY_INITIALIZED, which has no exception of its own."""


_NOT_PERMITTED: Final = "error code 0x68"
"""CKR_KEY_FUNCTION_NOT_PERMITTED: the key lacks the right, though its attributes did not say so."""


class Stale(Exception):
    """The session can't be used any more. Never leaves this package."""


def load(path: str) -> Any:
    """The module at `path`, initialised for this process. Raises `TokenError` if there is none.

    A PKCS#11 module has one state for the whole process. If the application used the same module,
    the second of the two could not initialise it, and each could log the other out or finalise it.
    So CipherMQ loads an instance of its own.
    """
    if not Path(path).is_file():
        raise TokenError(
            f"there is no PKCS#11 module at {path}: install it (Debian: opensc-pkcs11 for smart "
            "cards, softhsm2 for SoftHSM), or name another"
        )
    own = _own_instance(path)
    # A copy that shows no slot may have looked for its files beside itself.
    if own is not None and _shows_slots(own):
        return own
    _forget_parents(path)
    try:
        with explained(f"the module {path}"):
            module = _pkcs11.lib(path)
    except (Stale, TokenError) as error:
        if own is not None:
            return own
        if _IN_USE not in str(error):
            raise
        raise TokenError(
            f"this program uses the module {path} itself, and CipherMQ could load no second "
            "instance of it, which takes Linux and the system call memfd_create: use the two in "
            "processes of their own"
        ) from error
    if own is not None:
        finalise(own)
    _loaded[path] = (os.getpid(), module)
    return module


def _own_instance(path: str) -> Any | None:
    """Load the module from a copy in memory, which the loader takes for another library. None where
    the system does not allow that, or the module does not work that way."""
    if sys.platform != "linux" or not hasattr(os, "memfd_create"):
        return None
    key = (os.getpid(), path)
    try:
        if key not in _copies:
            copy = os.memfd_create(Path(path).name)
            with open(copy, "wb", closefd=False) as file:
                file.write(Path(path).read_bytes())
            _copies[key] = copy
        return _pkcs11.lib(f"/proc/self/fd/{_copies[key]}")
    except (OSError, exceptions.PKCS11Error):
        return None


def _shows_slots(module: Any) -> bool:
    with suppress(exceptions.PKCS11Error):
        return bool(module.get_slots())
    return False


def initialise(module: Any, path: str) -> None:
    """Initialise the module at `path` if it isn't: an earlier initialisation may have failed."""
    if not module.initialized:
        with explained(f"the module {path}"):
            module.initialize()


def finalise(module: Any) -> None:
    """Finalise the module in this process."""
    with suppress(exceptions.PKCS11Error):  # it may have ended by itself
        module.finalize()


_copies: dict[tuple[int, str], int] = {}
"""Descriptors of the copies, by process and module. They stay open: the loader identifies a copy by
its descriptor's number, so no other module may get that number."""

_loaded: dict[str, tuple[int, Any]] = {}
"""The loaded modules and the process that loaded them. Not `Guarded`: a child may be forked while
another thread holds a lock, and only one thread sets each key."""


def _forget_parents(path: str) -> None:
    """Finalise a module inherited at a fork, in this process's memory only. PKCS#11 requires a
    child to initialise the module again; SoftHSM refuses until the copy is finalised."""
    pid, inherited = _loaded.get(path, (os.getpid(), None))
    if inherited is not None and pid != os.getpid():
        with suppress(exceptions.PKCS11Error):
            inherited.finalize()


def known() -> list[str]:
    """The modules found on this machine; only the one in $CIPHERMQ_PKCS11_MODULE, if set."""
    if named := os.environ.get(MODULE_VARIABLE):
        return [named]
    found: dict[Path, str] = {}  # by its real path: /usr/lib64 may be a link to /usr/lib
    for path in KNOWN_MODULES:
        if Path(path).is_file():
            found.setdefault(Path(path).resolve(), path)
    return list(found.values())


@contextmanager
def explained(what: str) -> Iterator[None]:
    """Translate the module's errors as the table above says; `what` begins the message."""
    try:
        yield
    except _PIN as error:
        raise PinError(_pin_sentence(what, error)) from error
    except _GONE as error:
        raise Stale(f"{what}: {format_module(error)}") from error
    except exceptions.PKCS11Error as error:
        raise TokenError(f"{what} refuses: {format_module(error)}") from error
    except AttributeError as error:
        # python-pkcs11 raises this when an object lacks an attribute that the call needs.
        raise TokenError(f"{what} can't do that: {error}") from error


def may_be_the_content(error: Exception) -> bool:
    """Whether `error`, raised by `explained`, may be due to the ciphertext instead of the
    device."""
    return isinstance(error.__cause__, _CONTENT)


def misses_login(error: Exception) -> bool:
    """Whether `error`, raised by `explained`, means that no user is logged in."""
    return isinstance(error.__cause__, _LOGIN_MISSED)


def is_logged_in(error: Exception) -> bool:
    """Whether `error`, raised by `explained`, means that the token did not check a PIN, because its
    user is logged in already."""
    return isinstance(error.__cause__, exceptions.UserAlreadyLoggedIn)


def _pin_sentence(what: str, error: Exception) -> str:
    if isinstance(error, exceptions.PinLocked):
        return f"{what}: its PIN is locked; unlock it with its own tool and the SO-PIN"
    if isinstance(error, exceptions.UserPinNotInitialized):
        return f"{what} has no user PIN yet: set one with its own tool"
    return (
        f"{what} refuses the PIN ({format_module(error)}). It is not tried again, since a few "
        "wrong PINs lock a token: correct it and start again"
    )


def away(what: str, note: str = "Programs that wait for it then go on") -> TokenAway:
    """The error for a missing token."""
    return TokenAway(f"{what} is missing: connect it. {note}")


def format_module(error: Exception) -> str:
    """A module's error in words: its PKCS#11 name, and any other text in it."""
    said = str(error)
    if _NOT_PERMITTED in said:
        return "key function not permitted"
    words = re.findall("[A-Z][a-z]+|[A-Z]+(?![a-z])", type(error).__name__)
    return " ".join(words).lower() + (f" ({said})" if said else "")
