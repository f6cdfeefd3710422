"""The part of `raft.util.system` that calls the Windows API."""

import _winapi
import ctypes
import msvcrt
import os
import sys
from ctypes import byref, wintypes
from functools import cache
from typing import Any

assert sys.platform == "win32"

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
for _call in _kernel.CreateFileW, _kernel.CreateEventW, _kernel.OpenEventW:
    _call.restype = ctypes.c_ssize_t  # a handle
_security = ctypes.WinDLL("advapi32", use_last_error=True)

_READ, _WRITE = 0x80000000, 0x40000000  # GENERIC_READ, GENERIC_WRITE
_ACCESS = {os.O_RDONLY: _READ, os.O_WRONLY: _WRITE, os.O_RDWR: _READ | _WRITE}
_DISPOSITIONS = {
    os.O_CREAT | os.O_EXCL: 1,  # CREATE_NEW
    os.O_CREAT | os.O_TRUNC: 2,  # CREATE_ALWAYS
    0: 3,  # OPEN_EXISTING
    os.O_CREAT: 4,  # OPEN_ALWAYS
    os.O_TRUNC: 5,  # TRUNCATE_EXISTING
}
_SHARE_ALL = 7  # others may read, write and delete
_INVALID_HANDLE = -1
_PROCESS_TOKEN = wintypes.HANDLE(-4)  # what GetCurrentProcessToken returns
_TOKEN_USER = 1
_EVENT_PREFIX = "raft-supervisor-"

_events: list[int] = []  # the handle that `begin_supervising` has opened


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (
        ("length", wintypes.DWORD),
        ("descriptor", wintypes.LPVOID),
        ("is_inherited", wintypes.BOOL),
    )


def open_private(path: str | os.PathLike[str], flags: int) -> int:
    """Open a file in binary mode, and return a descriptor that children do not inherit.

    `os.open` cannot set a new file's rights, and its files cannot be renamed while they are open.
    """
    name = os.fspath(path)
    if "\0" in name:
        raise ValueError("embedded null character")
    access = wintypes.DWORD(_ACCESS[flags & (os.O_WRONLY | os.O_RDWR)])
    disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)]
    handle = _kernel.CreateFileW(name, access, _SHARE_ALL, _only_this_user(), disposition, 0, None)
    if handle == _INVALID_HANDLE:
        number = ctypes.WinError(ctypes.get_last_error()).errno or 0
        raise OSError(number, os.strerror(number), name)
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | flags & os.O_APPEND)


@cache
def _only_this_user() -> Any:
    """Return the attributes of a file that inherits no rights, and grants all to this user.

    They name the user, because by default an elevated process's files belong to all administrators.
    """
    token, size = (wintypes.LPVOID * 32)(), wintypes.DWORD()  # begins with a pointer to the SID
    user, descriptor = wintypes.LPWSTR(), wintypes.LPVOID()
    if not (
        _security.GetTokenInformation(
            _PROCESS_TOKEN, _TOKEN_USER, token, ctypes.sizeof(token), byref(size)
        )
        and _security.ConvertSidToStringSidW(wintypes.LPVOID(token[0]), byref(user))
        and _security.ConvertStringSecurityDescriptorToSecurityDescriptorW(
            f"O:{user.value}D:P(A;;FA;;;{user.value})", 1, byref(descriptor), None
        )
    ):
        raise ctypes.WinError(ctypes.get_last_error())
    return byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False))


def begin_supervising() -> None:
    """Create a named event, which exists until `end_supervising` or the end of this process."""
    if not (event := _kernel.CreateEventW(None, False, False, f"{_EVENT_PREFIX}{os.getpid()}")):
        raise ctypes.WinError(ctypes.get_last_error())
    _events.append(event)


def end_supervising() -> None:
    """Remove that event."""
    _winapi.CloseHandle(_events.pop())


def is_supervising(pid: str) -> bool:
    """Return True if that event of the process `pid` exists."""
    if event := _kernel.OpenEventW(_winapi.SYNCHRONIZE, False, _EVENT_PREFIX + pid):
        _winapi.CloseHandle(event)
    return bool(event)
