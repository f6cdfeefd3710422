"""Finds the locks that a state machine's methods take, so that the node need not wait for them.

An application may start or stop its node while it holds the lock that guards its state. No other
thread could call the machine then. A lock that is not found only costs a wait, which is logged.
"""

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any

_MAX_ROUNDS = 20  # each follows one more reference, or learns the names of one more function
_MAX_OBJECTS = 1000
# The attributes through which Python itself calls code.
_IMPLICIT_NAMES = ("__enter__", "__call__", "__func__", "__self__", "__wrapped__", "fget")
_LOCK_MODULES = ("_thread", "threading", "gevent")
_LIBRARIES = {*sys.stdlib_module_names, "raft", "raftsqlite"}
_BUSY_LOCK_TIMEOUT = 0.25  # seconds; a reader of the state releases its lock sooner


def holds_lock(machine: object, methods: Iterable[str]) -> bool:
    """Return True if the current thread holds a reentrant lock that these methods refer to."""
    locks = _find_locks(machine, methods)
    return any(lock._is_owned() for lock in locks if hasattr(lock, "_is_owned"))


def is_locked(machine: object, methods: Iterable[str], seconds: float = _BUSY_LOCK_TIMEOUT) -> bool:
    """Return True if another thread keeps a lock of these methods for that many seconds."""
    for lock in _find_locks(machine, methods):
        if not lock.acquire(timeout=seconds):
            return True
        lock.release()
    return False


def _find_locks(machine: object, methods: Iterable[str]) -> list[Any]:
    """Follow the attributes and global variables that the methods name, without running code."""
    names, found = {*methods, *_IMPLICIT_NAMES}, {id(machine): machine}
    packages = {"threading", type(machine).__module__.partition(".")[0]} - {"raft", "raftsqlite"}
    for _ in range(_MAX_ROUNDS):
        before = len(names), len(found)
        for value in list(found.values())[:_MAX_OBJECTS]:
            if type(value) is not FunctionType:
                references = list(_attributes(value, names))
            else:
                references = list(_closure(value))
                if _is_application_code(value, packages):
                    names |= (used := set(_used_names(value.__code__)))
                    references += map(value.__globals__.get, used)
            found.update({id(each): each for each in references})
        if before == (len(names), len(found)):
            break
    return [each for each in found.values() if _is_lock(type(each))]


def _is_lock(kind: type) -> bool:
    is_named_so = kind.__name__ in ("lock", "LockType", "RLock", "_RLock")
    return is_named_so and kind.__module__.partition(".")[0] in _LOCK_MODULES


def _is_application_code(function: FunctionType, own_packages: set[str]) -> bool:
    """Return False for a library, whose locks the application does not take."""
    package = (function.__module__ or "").partition(".")[0]
    is_library = package in _LIBRARIES or "-packages" in function.__code__.co_filename
    return package in own_packages or not is_library


def _closure(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _attributes(value: Any, names: set[str]) -> Iterator[object]:
    """Yield what an object or its classes have under `names`."""
    classes = [*(value.__mro__ if issubclass(type(value), type) else ()), *type(value).__mro__]
    tables = [vars(each) for each in classes]
    with suppress(AttributeError, TypeError):
        tables.append(object.__getattribute__(value, "__dict__"))
    for table in tables:
        for attribute in map(table.get, names.intersection(table)):
            with suppress(AttributeError, TypeError):  # an empty slot, or a slot of a class
                if type(attribute) is MemberDescriptorType:
                    yield attribute.__get__(value)
                else:
                    yield attribute


def _used_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _used_names(constant)
