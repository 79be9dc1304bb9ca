"""Declares the functions of the Windows API that Python doesn't offer, under their own names.

`ctypes` would pass an undeclared argument or result as a 32-bit integer, and so cut a handle or a
pointer short.
"""

from __future__ import annotations

import ctypes
import msvcrt
import os
import sys
from collections.abc import Callable
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID, UINT
from typing import Any, Final

assert sys.platform == "win32"  # noqa: S101

INVALID_HANDLE: Final = HANDLE(-1).value
OWN_PROCESS: Final = -1

ERROR_INVALID_FUNCTION: Final = 1
ERROR_PATH_NOT_FOUND: Final = 3
ERROR_ACCESS_DENIED: Final = 5
ERROR_SHARING_VIOLATION: Final = 32
ERROR_LOCK_VIOLATION: Final = 33
ERROR_NOT_SUPPORTED: Final = 50
ERROR_INVALID_PARAMETER: Final = 87
ERROR_DIR_NOT_EMPTY: Final = 145
ERROR_FILENAME_EXCED_RANGE: Final = 206
ERROR_DELETE_PENDING: Final = 303


def _library(name: str) -> Callable[..., Any]:
    """Return a function that declares one function of the library `name`."""
    library = ctypes.WinDLL(name, use_last_error=True)

    def declare(function: str, result: Any, *arguments: Any) -> Any:
        declared = library[function]
        declared.restype = result
        declared.argtypes = arguments
        return declared

    return declare


_kernel: Final = _library("kernel32")
_security: Final = _library("advapi32")
_native: Final = _library("ntdll")
_INT: Final = ctypes.c_int

# Files
CloseHandle: Final = _kernel("CloseHandle", BOOL, HANDLE)
CreateDirectory: Final = _kernel("CreateDirectoryW", BOOL, LPCWSTR, LPVOID)
CreateFile: Final = _kernel(
    "CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE
)
DuplicateHandle: Final = _kernel(
    "DuplicateHandle", BOOL, HANDLE, HANDLE, HANDLE, LPVOID, DWORD, BOOL, DWORD
)
FlushFileBuffers: Final = _kernel("FlushFileBuffers", BOOL, HANDLE)
GetFileAttributes: Final = _kernel("GetFileAttributesW", DWORD, LPCWSTR)
GetFileInformation: Final = _kernel(
    "GetFileInformationByHandleEx", BOOL, HANDLE, _INT, LPVOID, DWORD
)
LockFile: Final = _kernel("LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, LPVOID)
NtQueryInformationFile: Final = _native(
    "NtQueryInformationFile", ctypes.c_long, HANDLE, LPVOID, LPVOID, DWORD, _INT
)
ReOpenFile: Final = _kernel("ReOpenFile", HANDLE, HANDLE, DWORD, DWORD, DWORD)
SetFileInformation: Final = _kernel("SetFileInformationByHandle", BOOL, HANDLE, _INT, LPVOID, DWORD)
UnlockFile: Final = _kernel("UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, LPVOID)

# Users and ACLs
ConvertSidToString: Final = _security("ConvertSidToStringSidW", BOOL, LPVOID, LPVOID)
ConvertStringToSecurityDescriptor: Final = _security(
    "ConvertStringSecurityDescriptorToSecurityDescriptorW", BOOL, LPCWSTR, DWORD, LPVOID, LPVOID
)
GetAce: Final = _security("GetAce", BOOL, LPVOID, DWORD, LPVOID)
GetSecurityDescriptorDacl: Final = _security(
    "GetSecurityDescriptorDacl", BOOL, LPVOID, LPVOID, LPVOID, LPVOID
)
GetSecurityInfo: Final = _security(
    "GetSecurityInfo", DWORD, HANDLE, _INT, DWORD, LPVOID, LPVOID, LPVOID, LPVOID, LPVOID
)
GetTokenInformation: Final = _security(
    "GetTokenInformation", BOOL, HANDLE, _INT, LPVOID, DWORD, LPVOID
)
LocalFree: Final = _kernel("LocalFree", LPVOID, LPVOID)
OpenProcessToken: Final = _security("OpenProcessToken", BOOL, HANDLE, DWORD, LPVOID)
SetNamedSecurityInfo: Final = _security(
    "SetNamedSecurityInfoW", DWORD, LPCWSTR, _INT, DWORD, LPVOID, LPVOID, LPVOID, LPVOID
)
GetUserProfileDirectory: Final = _library("userenv")(
    "GetUserProfileDirectoryW", BOOL, HANDLE, LPVOID, LPVOID
)
GetProfileType: Final = _library("userenv")("GetProfileType", BOOL, LPVOID)

# Processes
AssignProcessToJobObject: Final = _kernel("AssignProcessToJobObject", BOOL, HANDLE, HANDLE)
CreateEvent: Final = _kernel("CreateEventW", HANDLE, LPVOID, BOOL, BOOL, LPCWSTR)
CreateJobObject: Final = _kernel("CreateJobObjectW", HANDLE, LPVOID, LPCWSTR)
NtQueryInformationProcess: Final = _native(
    "NtQueryInformationProcess", ctypes.c_long, HANDLE, _INT, LPVOID, DWORD, LPVOID
)
NtResumeProcess: Final = _native("NtResumeProcess", ctypes.c_long, HANDLE)
OpenEvent: Final = _kernel("OpenEventW", HANDLE, DWORD, BOOL, LPCWSTR)
OpenProcess: Final = _kernel("OpenProcess", HANDLE, DWORD, BOOL, DWORD)
QueryJobInformation: Final = _kernel(
    "QueryInformationJobObject", BOOL, HANDLE, _INT, LPVOID, DWORD, LPVOID
)
SetEvent: Final = _kernel("SetEvent", BOOL, HANDLE)
SetJobInformation: Final = _kernel("SetInformationJobObject", BOOL, HANDLE, _INT, LPVOID, DWORD)
TerminateJobObject: Final = _kernel("TerminateJobObject", BOOL, HANDLE, UINT)
TerminateProcess: Final = _kernel("TerminateProcess", BOOL, HANDLE, UINT)
WaitForSingleObject: Final = _kernel("WaitForSingleObject", DWORD, HANDLE, DWORD)
WSADuplicateSocket: Final = _library("ws2_32")("WSADuplicateSocketW", _INT, HANDLE, DWORD, LPVOID)

# The console and clocks
GetConsoleCP: Final = _kernel("GetConsoleCP", UINT)
GetConsoleMode: Final = _kernel("GetConsoleMode", BOOL, HANDLE, LPVOID)
PeekConsoleInput: Final = _kernel("PeekConsoleInputW", BOOL, HANDLE, LPVOID, DWORD, LPVOID)
SetConsoleMode: Final = _kernel("SetConsoleMode", BOOL, HANDLE, DWORD)
QueryPerformanceCounter: Final = _kernel("QueryPerformanceCounter", BOOL, LPVOID)
QueryPerformanceFrequency: Final = _kernel("QueryPerformanceFrequency", BOOL, LPVOID)


def error(code: int, path: str | os.PathLike[str] | None = None) -> OSError:
    """Return the exception that Python would raise for the Windows error `code`."""
    text = ctypes.FormatError(code).rstrip(". \r\n")
    return OSError(0, text, None if path is None else os.fspath(path), code)


def check(succeeded: object, path: str | os.PathLike[str] | None = None) -> None:
    """Raise the error of this thread's last call, unless that call has `succeeded`."""
    if not succeeded:
        raise error(ctypes.get_last_error(), path)


def handle_of(descriptor: int) -> int:
    """Return the handle behind a file descriptor. The descriptor keeps owning it."""
    return msvcrt.get_osfhandle(descriptor)
