"""Hides local variables, which hold payloads and keys, from the application's error tracker."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import wraps
from inspect import iscoroutinefunction
from traceback import clear_frames, walk_tb
from types import FrameType, FunctionType, TracebackType
from typing import Any, Final, cast

_MODULE_NAMES: Final[tuple[str, ...]] = ("__name__", "__file__", "__spec__", "__loader__")
"""The global variables from which tools, such as error trackers, find a frame's module and its
source code.
"""

_FIRST_INSTRUCTION: Final = 0
"""The instruction offset (`tb_lasti`) of the tracebacks that `remove_from` builds.

Django's error report fails for a traceback without an offset. The frames in these tracebacks are
stand-ins that come from a generator (see `_template`). Offset 0 suits them, because a generator's
first instruction has the first line number of its code, and no column numbers.
"""


def holds_secrets[Function: Callable[..., Any]](
    function: Function,
) -> Function:
    """Make `function` remove the local variables from the tracebacks of the errors that leave it.

    An error tracker uploads the variables of each frame, and recognises only a few names as secret.
    So decorate the outermost function that has a passphrase, a password, a PIN or a key's bytes in
    a variable. That also covers the functions which it calls, including those of other libraries.

    The callers' frames keep their variables. So does an exception that the application was already
    handling when it made the call.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        handled = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            remove_from(error, spared=handled)
            raise

    @wraps(function)
    async def call_async(*args: Any, **kwargs: Any) -> Any:
        handled = sys.exception()
        try:
            return await function(*args, **kwargs)
        except BaseException as error:
            remove_from(error, spared=handled)
            raise

    return cast("Function", call_async if iscoroutinefunction(function) else call)


def remove_from(error: BaseException, *, spared: BaseException | None = None) -> None:
    """Remove the local variables from the tracebacks of `error`, its causes and its group members.

    The exception is changed in place, because not every exception class can be copied.
    `clear_frames` alone is not enough, because it skips the frames that have not ended.

    If the exception `spared` is among the causes, it and its own causes keep their variables.
    """
    waiting: list[BaseException | None] = [error]
    seen = set() if spared is error else {id(spared)}
    while waiting:
        if (each := waiting.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        copy = None
        for frame, line in reversed(list(walk_tb(each.__traceback__))):
            number = max(line or 0, 0)  # some instructions have no line
            copy = TracebackType(copy, _empty_frame(frame, number), _FIRST_INSTRUCTION, number)
        # A library whose rollback has failed may keep the original traceback in a reference cycle.
        clear_frames(each.__traceback__)
        # Don't assign to `__traceback__`, which fails if the exception is a frozen dataclass.
        BaseException.with_traceback(each, copy)
        waiting += each.__cause__, each.__context__
        if isinstance(each, BaseExceptionGroup):
            waiting += each.exceptions


def _template() -> Iterator[None]:
    """Provide the code object for the empty frames that replace a traceback's real frames.

    This is a generator, because the frame of a generator that has not started has no variables and
    no caller.
    """
    yield


def _empty_frame(original: FrameType, line: int) -> FrameType:
    code = _template.__code__.replace(
        co_filename=original.f_code.co_filename,
        co_name=original.f_code.co_name,
        co_qualname=original.f_code.co_qualname,
        co_firstlineno=line,
    )
    names = {name: original.f_globals[name] for name in _MODULE_NAMES if name in original.f_globals}
    frame: FrameType = FunctionType(code, names)().gi_frame
    return frame
