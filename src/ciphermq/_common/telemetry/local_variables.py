"""Hides local variables, which hold payloads and keys, from the application's error tracker."""

from __future__ import annotations

from collections.abc import Iterator
from traceback import walk_tb
from types import FrameType, FunctionType, TracebackType
from typing import Final

_MODULE_NAMES: Final[tuple[str, ...]] = ("__name__", "__file__", "__loader__")
"""The globals by which tools find a frame's module and its source."""

_FIRST_INSTRUCTION: Final = 0
"""The instruction offset (`tb_lasti`) of the tracebacks that `remove_from` builds.

Django's error report fails for a traceback without an offset. Offset 0 suits the substitute frames,
which belong to generators: a generator's instruction 0 has the code's first line number, and no
column numbers.
"""


def remove_from(error: BaseException) -> None:
    """Remove the local variables from the tracebacks of `error`, its causes and its group members.

    The exception is changed in place, because not every exception class can be copied.
    `traceback.clear_frames` is no substitute: it skips frames that are still running, and closes
    suspended ones.
    """
    waiting: list[BaseException | None] = [error]
    seen = set()
    while waiting:
        if (each := waiting.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        copy = None
        for frame, line in reversed(list(walk_tb(each.__traceback__))):
            number = max(line or 0, 0)  # some instructions have no line
            copy = TracebackType(copy, _empty_frame(frame, number), _FIRST_INSTRUCTION, number)
        # Don't assign to `__traceback__`, which fails if the exception is a frozen dataclass.
        BaseException.with_traceback(each, copy)
        waiting += each.__cause__, each.__context__
        if isinstance(each, BaseExceptionGroup):
            waiting += each.exceptions


def _template() -> Iterator[None]:
    """Serve as the code of the substitute frames that replace a traceback's real frames.

    A generator is used because its frame has no variables and no caller until it starts.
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
