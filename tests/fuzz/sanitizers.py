"""The proxy's C modules under AddressSanitizer and UndefinedBehaviorSanitizer.

The modules are compiled into the target's folder, with libFuzzer's coverage. Python itself is not
instrumented: it preloads the runtime that atheris ships, which has libFuzzer in it too.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

from fuzz.target import package

_FOLDER = "FUZZ_SANITIZED_MODULES"
"""The variable that tells a process where the modules are."""
_OPTIONS = (
    "-std=c2x",  # C23, by the name that Debian 12's clang knows too
    "-O1", "-g", "-fPIC", "-shared", "-fno-omit-frame-pointer",
    "-fsanitize=address,undefined,fuzzer-no-link", "-fno-sanitize-recover=all",
)  # fmt: skip
_RERUNS = 8
"""Caches stop growing after a few runs of one input. A leak doesn't."""

_runtime = ctypes.CDLL(None)
ACTIVE = hasattr(_runtime, "__asan_poison_memory_region")
"""Whether this process runs with AddressSanitizer."""
if ACTIVE:
    _poison = _runtime["__asan_poison_memory_region"]
    _unpoison = _runtime["__asan_unpoison_memory_region"]
    _poison.argtypes = _unpoison.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    _allocated = _runtime["__sanitizer_get_current_allocated_bytes"]
    _allocated.restype = ctypes.c_size_t


def build(folder: Path) -> dict[str, str]:
    """Compile the modules, and return the environment of a process that can load them."""
    if shutil.which("clang") is None:
        raise SystemExit("clang is missing (on Debian: apt install clang libclang-rt-dev llvm)")
    headers = f"-I{sysconfig.get_path('include')}"
    for source in sorted(package().rglob("*.c")):
        made = folder / f"{source.stem}.so"
        made.unlink(missing_ok=True)  # a process that runs keeps the one that it has loaded
        subprocess.run(["clang", *_OPTIONS, headers, source, "-o", made], check=True)
    return {
        _FOLDER: str(folder),
        "LD_PRELOAD": str(Path(sysconfig.get_path("platlib"), "asan_with_fuzzer.so")),
        # Python's own allocator would hide overruns of objects up to 512 bytes.
        "PYTHONMALLOC": "malloc",
        # Python frees little at its exit, so `check_leaks` stands in for LeakSanitizer.
        "ASAN_OPTIONS": "detect_leaks=0:allocator_may_return_null=1:"
        "malloc_context_size=3:quarantine_size_mb=32",
        "UBSAN_OPTIONS": "print_stacktrace=1",
    }


def load(name: str) -> ModuleType | None:
    """Load a C module by its full name: the sanitized build if this process can, else the
    installed one, or None if none was compiled."""
    if not ACTIVE:
        return importlib.util.find_spec(name) and importlib.import_module(name)
    path = Path(os.environ[_FOLDER], f"{name.rpartition('.')[2]}.so")
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@contextmanager
def only_first(size: int, data: bytes | bytearray) -> Iterator[None]:
    """Make any access of C code past the first `size` bytes of `data` a reported fault.

    AddressSanitizer alone knows only the ends of allocations. But a buffer is mostly larger than
    what was read into it, and Python keeps a NUL behind every `bytes` and `bytearray`. `data` must
    not be resized meanwhile.
    """
    if not ACTIVE or len(data) < 2:  # shorter objects are shared
        yield
        return
    rest = _address(data) + size, len(data) + 1 - size
    _poison(*rest)
    try:
        yield
    finally:
        _unpoison(*rest)


def exact(data: bytearray) -> bytearray:
    """Return a copy whose end is the end of what C code may access, until it is resized."""
    copy = bytearray(data)
    if ACTIVE and copy:
        _poison(_address(copy) + len(copy), 1)
    return copy


def _address(data: bytes | bytearray) -> int:
    if isinstance(data, bytes):
        return ctypes.cast(data, ctypes.c_void_p).value or 0
    return ctypes.addressof(ctypes.c_char.from_buffer(data))


@functools.cache
def _freeze() -> None:
    """Exempt all that was imported from garbage collections, which makes them quick."""
    gc.freeze()


def check_leaks(run: Callable[[], object], shared: Sequence[object]) -> None:
    """Call `run`. Fail if each call leaves memory allocated, or changes the reference count of one
    of the `shared` objects. Only a sanitized process measures: a test suite has other threads."""
    if not ACTIVE:
        run()
        return
    _freeze()
    # Arrays, because numbers that are kept as objects would change what is measured.
    before, after = (array("q", bytes(8 + 8 * len(shared))) for _ in range(2))

    def measure(counts: array[int]) -> None:
        gc.collect()
        sys._clear_type_cache()  # it keeps the names that C code has looked up
        counts[0] = _allocated()
        for at, each in enumerate(shared, 1):
            counts[at] = sys.getrefcount(each)

    changing = set(range(len(before)))
    for _ in range(_RERUNS):
        measure(before)
        run()
        measure(after)
        changing = {
            at for at in changing if after[at] > before[at] or (at and after[at] < before[at])
        }
        if not changing:
            return
    leaked = [shared[at - 1] if at else "memory" for at in sorted(changing)]
    raise AssertionError(f"each run leaks memory, or adds or drops references: {leaked!r:.300}")
