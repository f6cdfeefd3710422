"""Observes whether a thread runs an instruction that may change the state.

`writes.py` chooses those instructions, and `sys.monitoring` reports them. Every other instruction
switches its report off when it first runs. Only the events of single code objects are used, and no
other tool's events are restarted, so debuggers and coverage work as usual.
"""

import sys
import threading
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from operator import attrgetter
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, MethodDescriptorType
from typing import Any

from raft.state.targets import MUTABLE, Target, is_private

# What an instruction means to the monitor. One instruction may have several of these bits.
WRITE = 1  # it may write, or follows a write that has succeeded
BEFORE_WRITE = 2  # it writes or raises, and other paths lead to the next instruction, too
AFTER_WRITE = 4  # it is that next instruction, or it writes unless its TARGET was private
CALL = 8  # it calls a function that may change its first argument
IN_PLACE = 16  # as in `total += amount`, which writes only if the variable holds a container
TARGET = 32  # it begins to evaluate the target of a write, which may be private (`targets.py`)
GETTER = 64  # it calls a function with only the names of harmless attributes
_CALLS = CALL | GETTER
_NOT_CALLS = ~_CALLS

_UNRESERVED_TOOL_IDS = 4, 3
_TOOL_IDS = *_UNRESERVED_TOOL_IDS, 5, 2, 1, 0
_TOOL_NAME = "raft"
# Once muted code is switched on again, each of its instructions reports once. So it is muted only
# after a number of needless reports that grows with its size: this many for each byte.
_REPEATS_PER_BYTE = 0.1
_MAX_TARGET_CHECKS = 200  # in one command. Later writes count, so that a long loop is muted
_EVENTS = sys.monitoring.events.INSTRUCTION | sys.monitoring.events.CALL
_DISABLE = sys.monitoring.DISABLE
_MUTABLE_BASES = frozenset({*MUTABLE, OrderedDict, object, type})
# If one of these changes a container, it changes its length.
_RESIZING = frozenset({"pop", "popitem", "popleft", "remove", "setdefault", "heappop"})


class Observation:
    """A record of one thread's activity since `observe` returned this object."""

    is_write_seen = False
    is_write_begun = False
    container: Any = ()  # of the latest call that may have resized one
    size = 0  # of that container before the call
    may_mute = False  # if so, its owner must call `unmute`
    repeats = 0  # the reports after the first write
    muted: Mapping[int, CodeType] = frozendict()  # by their ids
    arguments: Mapping[str, Any] = frozendict()  # of the command, unless it shares them
    private: dict[int, Any] | None = None  # objects outside the state, by their ids
    target_checks = 0

    def has_written(self) -> bool:
        """Return False if the thread has certainly run no write, and is still observed."""
        if self.is_write_seen or len(self.container) != self.size or _thread.current is not self:
            return True
        if _muters:  # code is muted for all threads
            return True
        # Python reports nothing at a debugger's prompt, or if another tool has taken the id.
        probe = observe()
        _probe()
        _thread.current = self
        return not probe.is_write_seen


class _Thread(threading.local):
    current = Observation()
    current.is_write_seen = True  # so the callbacks return at once in other threads


class Marks(dict[int, int]):
    """The bits of a code object's instructions, by their offsets."""

    def __init__(self, code: CodeType) -> None:
        self.code = code  # keeps its id from being reused
        self.max_repeats = int(len(code.co_code) * _REPEATS_PER_BYTE)
        self.can_catch = False  # it has a `try` or a `with`
        self.variables: dict[int, str] = {}  # of the IN_PLACE instructions
        self.targets: dict[int, Target] = {}  # of the TARGET instructions

    def add(self, offset: int, bits: int) -> None:
        """Add bits to an instruction."""
        self[offset] = self.get(offset, 0) | bits


_thread = _Thread()
_marks: dict[int, Marks] = {}  # by the id of the code, because equal code objects may be distinct
_muters: set[Observation] = set()
_tool: int | None = None


def observe() -> Observation:
    """Begin a new observation of this thread, which ends the previous one."""
    _thread.current = observation = Observation()
    return observation


def observe_command(arguments: Mapping[str, Any]) -> Observation:
    """Like `observe`, but mute a long loop that writes. The caller must pass it to `unmute`."""
    _thread.current = observation = Observation()
    observation.may_mute, observation.arguments = True, arguments
    return observation


def unmute(observation: Observation) -> None:
    """Switch the reports that an observation has muted on again. The caller must hold a lock."""
    if _tool is not None and sys.monitoring.get_tool(_tool) == _TOOL_NAME:
        for code in observation.muted.values():
            sys.monitoring.set_local_events(_tool, code, 0)
            sys.monitoring.set_local_events(_tool, code, _EVENTS)
    observation.muted = frozendict()
    _muters.discard(observation)


def switch_to(observation: Observation = _Thread.current) -> Observation:
    """Pause this thread's observation, and return it. Continue another one, if it is given."""
    paused, _thread.current = _thread.current, observation
    return paused


def return_to(outer: Observation, inner: Observation) -> None:
    """End the observation of an inner command, whose writes are also those of the outer one."""
    if inner.is_write_seen or len(inner.container) != inner.size or _thread.current is not inner:
        outer.is_write_seen = True
    _thread.current = outer


def find_catcher(frame: FrameType) -> CodeType:
    """Return the nearest code on a stack that may catch an exception. Unwatched code may."""
    while True:
        code = frame.f_code
        marks = _marks.get(id(code))
        if marks is None or marks.can_catch or frame.f_back is None:
            return code
        frame = frame.f_back


def watch(codes: list[Marks]) -> bool:
    """Report these instructions from now on. Return False if no tool id is free for that.

    The caller must hold a lock. While this runs, other threads may miss reports from that code.
    """
    global _tool
    monitoring = sys.monitoring
    if _tool is None:
        if (_tool := _acquire_tool(_UNRESERVED_TOOL_IDS)) is None:
            return False
        monitoring.register_callback(_tool, monitoring.events.INSTRUCTION, _on_instruction)
        monitoring.register_callback(_tool, monitoring.events.CALL, _on_call)
    if monitoring.get_tool(_tool) != _TOOL_NAME or (spare := _acquire_tool(_TOOL_IDS)) is None:
        return False
    try:
        probe = Marks(_probe.__code__)
        probe.update(dict.fromkeys(range(0, len(probe.code.co_code), 2), WRITE))
        for marks in probe, *codes:
            known = _marks.setdefault(id(marks.code), Marks(marks.code))
            known.can_catch = marks.can_catch
            for offset, target in marks.targets.items():
                if known.targets.setdefault(offset, target) != target:  # a name has another value
                    known.targets[offset] = target._replace(is_own=False)
            if any(bits & ~known.get(offset, 0) for offset, bits in marks.items()):
                known.variables |= marks.variables
                for offset, bits in marks.items():
                    known.add(offset, bits)
                _instrument(marks.code, _tool, spare)
    finally:
        monitoring.free_tool_id(spare)
    return True


def _acquire_tool(ids: tuple[int, ...]) -> int | None:
    for tool in ids:
        with suppress(ValueError):  # it is in use
            sys.monitoring.use_tool_id(tool, _TOOL_NAME)
            return tool
    return None


def _instrument(code: CodeType, tool: int, spare: int) -> None:
    """Switch on all reports of `code`, including those that have switched themselves off.

    When two tools first share any event of a code object, CPython drops the INSTRUCTION events that
    it has. A profiler could cause that at any time. So cause it now, and then set them all again.
    """
    monitoring = sys.monitoring
    wanted = {each: monitoring.get_local_events(each, code) for each in _TOOL_IDS}
    wanted |= {tool: _EVENTS, spare: 0}
    monitoring.set_local_events(tool, code, _EVENTS)
    monitoring.set_local_events(spare, code, _EVENTS)
    for each, events in wanted.items():
        is_affected = each == spare or events & monitoring.events.INSTRUCTION
        if is_affected and monitoring.get_tool(each) is not None:
            monitoring.set_local_events(each, code, 0)
            monitoring.set_local_events(each, code, events)


def _probe() -> None:
    """Do nothing, but count as a write."""


def _on_instruction(code: CodeType, offset: int) -> object:
    marks = _marks[id(code)]
    if offset not in marks or not (bits := marks[offset] & _NOT_CALLS):
        return _DISABLE
    observation = _thread.current
    if observation.is_write_seen:
        return _on_repeated_report(observation, marks)
    if bits & WRITE or (bits & AFTER_WRITE and observation.is_write_begun):
        observation.is_write_seen = True
        return None
    if bits & IN_PLACE:
        value = sys._getframe(1).f_locals.get(marks.variables[offset], [])
        observation.is_write_seen = isinstance(value, MUTABLE)
    if bits & BEFORE_WRITE:
        observation.is_write_begun = True
    if bits & TARGET:
        _check_target(observation, marks.targets[offset], sys._getframe(1).f_locals)
    return None


def _check_target(observation: Observation, target: Target, variables: Mapping[str, Any]) -> None:
    observation.target_checks += 1
    if observation.target_checks > _MAX_TARGET_CHECKS:
        observation.is_write_seen = True
        return
    if observation.private is None:
        observation.private = {}
    if not is_private(target, variables, observation.arguments, observation.private):
        observation.is_write_begun |= target.is_store


def _on_repeated_report(observation: Observation, marks: Marks) -> object:
    if observation.may_mute:
        observation.repeats += 1
        if observation.repeats > marks.max_repeats:
            _muters.add(observation)
            observation.muted = {**observation.muted, id(marks.code): marks.code}
            return _DISABLE
    return None


def _on_call(code: CodeType, offset: int, function: Any, first: Any) -> object:
    marks = _marks[id(code)]
    if offset not in marks or not (bits := marks[offset] & _CALLS):
        return _DISABLE
    observation = _thread.current
    if observation.is_write_seen:
        return _on_repeated_report(observation, marks)
    kind = type(function)
    if kind is FunctionType and id(function.__code__) in _marks:
        return None  # it reports its own writes
    if kind is MethodDescriptorType and function.__objclass__ not in _MUTABLE_BASES:
        return None  # such as `update` of a hash
    if kind is MethodDescriptorType and id(first) in (observation.private or ()):
        return None
    if function is attrgetter and not bits & CALL:
        return None
    if (
        kind in (MethodDescriptorType, BuiltinFunctionType)
        and function.__name__ in _RESIZING
        and (kind is MethodDescriptorType or function.__module__ == "_heapq")
        and isinstance(first, MUTABLE)
        and len(observation.container) == observation.size
    ):
        observation.container, observation.size = first, len(first)
    else:
        observation.is_write_seen = True
    return None
