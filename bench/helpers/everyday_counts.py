"""Counts a process's bytecodes and its hand-offs to an event loop, for `python -m bench everyday`.

A clock can't show a gain of 2 %, and a count can. Counting slows a process down many times, so the
processes that count are not those that are timed. ``python -m bench.helpers.everyday_counts …`` is
the command `ciphermq` in a process that counts.
"""

from __future__ import annotations

import json
import os
import runpy
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

import uvloop


class Counts(NamedTuple):
    """What a process has done since it was first asked, in all its threads."""

    bytecodes: Counter[str]
    """By function."""
    hand_offs: int
    """How often a thread has passed work to an event loop."""


def read(pid: int) -> Counts:
    """Ask a process for its counts. The first call starts the counting."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_address(pid))
        with connection.makefile() as answer:
            bytecodes, hand_offs = json.load(answer)
    return Counts(Counter(bytecodes), hand_offs)


def counted(work: Callable[..., object], *arguments: Any) -> None:
    """Do `work` so that `read` can ask this process."""
    tracer, listener = _Tracer(), socket.create_server(_address(os.getpid()), family=socket.AF_UNIX)
    threading.Thread(target=tracer.answer, args=(listener,), daemon=True).start()
    tracer.install()
    work(*arguments)


def _address(pid: int) -> str:
    return f"\0ciphermq-bench-counts-{pid}"


class _Function:
    """The count of one function."""

    def __init__(self, code: CodeType) -> None:
        self.code = code
        self.bytecodes = 0

    @property
    def name(self) -> str:
        return f"{'/'.join(Path(self.code.co_filename).parts[-2:])}:{self.code.co_qualname}"

    def trace(self, _frame: FrameType, event: str, _argument: object) -> Any:
        self.bytecodes += event == "opcode"
        return self.trace


class _Tracer:
    def __init__(self) -> None:
        self._counting = False
        self._functions: dict[int, _Function] = {}
        self._hand_offs = 0

    def install(self) -> None:
        """Trace this thread and all later ones."""
        hand_off = uvloop.Loop.call_soon_threadsafe

        def count_hand_off(*arguments: Any, **options: Any) -> Any:
            self._hand_offs += self._counting
            return hand_off(*arguments, **options)

        uvloop.Loop.call_soon_threadsafe = count_hand_off  # type: ignore[method-assign]
        threading.settrace(self._enter)
        sys.settrace(self._enter)

    def _enter(self, frame: FrameType, *_: object) -> Any:
        if not self._counting or (code := frame.f_code).co_filename == __file__:
            return None
        if id(code) not in self._functions:
            self._functions[id(code)] = _Function(code)
        frame.f_trace = self._functions[id(code)].trace
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return frame.f_trace

    def _start(self) -> None:
        """Count from now on, also in the functions that are running, such as a thread's loop."""
        self._counting = True
        frames = list(sys._current_frames().values())
        while frames:
            self._enter(frame := frames.pop())
            if frame.f_back is not None:
                frames.append(frame.f_back)

    def answer(self, listener: socket.socket) -> None:
        while True:
            with listener.accept()[0] as connection:
                if not self._counting:
                    self._start()
                bytecodes: Counter[str] = Counter()
                for function in list(self._functions.values()):
                    bytecodes[function.name] += function.bytecodes
                connection.sendall(json.dumps([bytecodes, self._hand_offs]).encode())


if __name__ == "__main__":
    counted(lambda: runpy.run_module("ciphermq", run_name="__main__"))
