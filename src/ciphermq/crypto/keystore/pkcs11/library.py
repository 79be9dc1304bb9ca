"""Loads PKCS#11 modules through python-pkcs11, and translates their errors.

The types of python-pkcs11 stay in this package. Its errors become::

    the device or its session is gone           `Stale`: open another session, once
    the device is not there, or keeps failing   `TokenAway`: it may come back
    the PIN is wrong, expired, locked           `PinError`: never tried again
    everything else                             `TokenError`, with the module's error name
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from ciphermq._common import system
from ciphermq._common.linux_only import refuse_on_windows
from ciphermq._common.presence import is_file
from ciphermq._common.process.process_mark import ProcessMark, this_process
from ciphermq.errors import PinError, TokenAway, TokenError

refuse_on_windows("a hardware token")

from pkcs11 import _pkcs11, exceptions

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
"""The errors that can mean that a device was unplugged, and perhaps plugged in again.

Devices differ in which error they report. The general errors are included because OpenSC and
SoftHSM use them for a missing token.
"""

_PIN: Final = (
    exceptions.PinExpired,
    exceptions.PinIncorrect,
    exceptions.PinInvalid,
    exceptions.PinLenRange,
    exceptions.PinLocked,
    exceptions.PinTooWeak,
    exceptions.UserPinNotInitialized,
)


_BAD_CIPHERTEXT: Final = (
    exceptions.DataInvalid,
    exceptions.DataLenRange,
    exceptions.EncryptedDataInvalid,
    exceptions.EncryptedDataLenRange,
    exceptions.FunctionFailed,
    exceptions.GeneralError,
)
"""The errors that can mean that a ciphertext does not decrypt.

The general errors are included because SoftHSM reports nothing more specific for a bad ciphertext.
But it reports the same errors for a missing token, so they are ambiguous.
"""


_LOGIN_MISSING: Final = (exceptions.UserNotLoggedIn, exceptions.OperationNotInitialized)
"""The errors that we interpret as "not logged in". A token reports them when an operation needs the
PIN, and also when the PIN is sent at a point where the token expects none.
"""

_ALREADY_INITIALISED: Final = "(already initial"
"""Part of python-pkcs11's message for CKR_CRYPTOKI_ALREADY_INITIALIZED, which has no exception
class.
"""


_NOT_PERMITTED: Final = "error code 0x68"
"""The text by which we recognise CKR_KEY_FUNCTION_NOT_PERMITTED in python-pkcs11's error message.
That error means that the token forbids this use of the key, although the key's attributes allow it.
"""


class Stale(Exception):
    """The session on a token no longer works, for example because the token was unplugged.

    This error never leaves the package.
    """


class TokenRefusal(Stale):
    """A call has failed with one of the errors of a missing token, but the token is connected."""


def load(path: str) -> Any:
    """Load the module at `path` and initialise it for this process.

    A PKCS#11 module has one state for the whole process. If the application and CipherMQ shared a
    module, whichever came second could not initialise it, and each could log the other out or
    finalise the module. So CipherMQ loads a separate instance where it can.

    Raises `TokenError` if there is no module at `path`, or if it can't be loaded.
    """
    if not is_file(Path(path)):
        raise TokenError(
            f"there is no PKCS#11 module at {path}: install it (Debian: opensc and pcscd for "
            "smart cards, softhsm2 for SoftHSM), or name another"
        )
    own = _own_instance(path)
    # `own` is our separate instance of the module, loaded from an in-memory copy of its file. Some
    # modules look for support files in their own directory. The copy can't find those, and then
    # shows no slots. In that case, go on and load the original file.
    if own is not None and _shows_slots(own):
        return own
    _finalise_inherited(path)
    try:
        with explained(f"the module {path}"):
            module = _pkcs11.lib(path)
    except (Stale, TokenError) as error:
        if own is not None:
            return own
        if _ALREADY_INITIALISED not in str(error):
            raise
        raise TokenError(
            f"this program uses the module {path} itself, and CipherMQ could load no second "
            "instance of it, which takes Linux and the system call memfd_create: use the two in "
            "processes of their own"
        ) from error
    if own is not None:
        finalise(own)
    _loaded[path] = (this_process(), module)
    return module


def _own_instance(path: str) -> Any | None:
    """Load a separate instance of the module from an in-memory copy of its file.

    The dynamic loader treats the copy as a different library. Return None if the system does not
    allow this, or if the module does not load that way.
    """
    if sys.platform != "linux":
        return None
    key = (this_process(), path)
    try:
        if key not in _copies:
            if (copy := system.memory_file(Path(path).name)) is None:
                return None
            with open(copy, "wb", closefd=False) as file:
                file.write(Path(path).read_bytes())
            _copies[key] = copy
        return _pkcs11.lib(f"/proc/self/fd/{_copies[key]}")
    except OSError, exceptions.PKCS11Error:
        return None


def _shows_slots(module: Any) -> bool:
    with suppress(exceptions.PKCS11Error):
        return bool(module.get_slots())
    return False


def initialise(module: Any, path: str) -> None:
    """Initialise the PKCS#11 module, unless it is already initialised.

    A loaded module may not be, for example if an earlier attempt has failed.
    """
    if not module.initialized:
        with explained(f"the module {path}"):
            module.initialize()


def finalise(module: Any) -> None:
    """Finalise the module in this process."""
    with suppress(exceptions.PKCS11Error):  # the module may have shut down by itself
        module.finalize()


_copies: dict[tuple[ProcessMark, str], int] = {}
"""The file descriptors of the modules' in-memory copies, by process id and module path.

The descriptors are never closed. A copy is loaded by its path ``/proc/self/fd/N``, and the dynamic
loader identifies it by that path. So the number N must never be reused for another module.
"""

_loaded: dict[str, tuple[ProcessMark, Any]] = {}
"""The modules that were loaded directly, rather than from an in-memory copy (see `load`).

Maps a module's path to the id of the process that loaded it, and the module itself.

The dict needs no lock, because only one thread sets each key. A lock would even be harmful: a
forked child could inherit it while another thread holds it.
"""


def _finalise_inherited(path: str) -> None:
    """Finalise the module if this process inherited it from its parent at a fork.

    PKCS#11 requires a child process to initialise the module again, and SoftHSM refuses that until
    the inherited state is finalised. Finalising changes only the child's memory, so the parent is
    not affected.
    """
    process, inherited = _loaded.get(path, (this_process(), None))
    if inherited is not None and process.is_inherited():
        with suppress(exceptions.PKCS11Error):
            inherited.finalize()


def known() -> list[str]:
    """Return the paths of the installed modules, or only $CIPHERMQ_PKCS11_MODULE if it is set."""
    if named := os.environ.get(MODULE_VARIABLE):
        return [named]
    # Key the dict by each file's resolved path, so that a module is listed only once if /usr/lib64
    # is a link to /usr/lib.
    found: dict[Path, str] = {}
    for path in KNOWN_MODULES:
        if is_file(Path(path)):
            found.setdefault(Path(path).resolve(), path)
    return list(found.values())


@contextmanager
def explained(what: str) -> Iterator[None]:
    """Translate python-pkcs11's errors into `PinError`, `Stale` or `TokenError`.

    `what` names the token or module at the start of each error message.
    """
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
    """Return whether a bad ciphertext, rather than the device, may have caused `error`.

    `error` must come from the context manager `explained`, which keeps python-pkcs11's error as the
    cause.
    """
    return isinstance(error.__cause__, _BAD_CIPHERTEXT)


def misses_login(error: Exception) -> bool:
    """Return whether `error`, raised by `explained`, means that no user is logged in."""
    return isinstance(error.__cause__, _LOGIN_MISSING)


def is_logged_in(error: Exception) -> bool:
    """Return whether `error`, raised by `explained`, means that the user is already logged in.

    In that case the token has not checked the PIN.
    """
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
    """Return the error for a missing token. `what` names the token in the message."""
    return TokenAway(f"{what} is missing: connect it. {note}")


def unavailable(what: str, stale: Stale) -> TokenAway:
    """Return the error for a token that is missing, or that refuses although it is connected.

    A refusal may end too, for example when an HSM on the network is overloaded. So callers wait in
    both cases. `what` names the token in the message.
    """
    if isinstance(stale, TokenRefusal):
        return TokenAway(f"{stale}. The token is connected: check it with its maker's tool")
    return away(f"{what} ({stale})")


def refusal(what: str, stale: Stale) -> TokenRefusal:
    """Return the error for `stale`, raised by `explained`, if the token `what` is connected."""
    cause = stale.__cause__ if isinstance(stale.__cause__, Exception) else stale
    if isinstance(cause, exceptions.DeviceMemory):
        return TokenRefusal(f"{what} refuses: its memory is full, so delete unused keys")
    return TokenRefusal(f"{what} refuses: {format_module(cause)}")


def format_module(error: Exception) -> str:
    """Describe a module's error in words: its name, and its message if it has one."""
    said = str(error)
    if _NOT_PERMITTED in said:
        return "key function not permitted"
    words = re.findall("[A-Z][a-z]+|[A-Z]+(?![a-z])", type(error).__name__)
    return " ".join(words).lower() + (f" ({said})" if said else "")
