"""Records the commands and queries of a test's node, and has them replayed when the test ends."""

import contextvars
import copy
import itertools
import os
import random
import sys
import tempfile
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any, cast

from raft.engine.fsm.state_machine import Applier
from raft.engine.fsm.validation import is_comparable
from raft.errors import InvalidConfigError, StateMismatchError
from raft.interfaces import FSM, ConfigurationStore
from raft.node import Raft
from raft.persistent import PersistentFSM
from raft.sessions import ExactlyOnce
from raft.status.machine_status import DESCRIBE
from raft.testing._replay_check.fields import application_of, attributes
from raft.testing._replay_check.replicas import Step, find_mistake
from raft.testing._replay_check.traces import Trace
from raft.testing.determinism import NotDeterministicError, close_replica, new_replica
from raft.types import Log, LogType
from raft.util.variables import read_variable

_MAX_STEPS = 200
_LIBRARY_PREFIX = b"\0raft."  # starts the commands and queries of `raft.shared` and `skip_time`
_SWITCH = {"1": True, "true": True, "0": False, "false": False}
_LOCKS = {type(make()): make for make in (threading.Lock, threading.RLock)}

Factory = Callable[[str], FSM]  # returns a new state machine for a data folder


def _switches() -> list[str]:
    """Return the values of the variable and of the Django setting, as far as they are set."""
    values: list[object] = [read_variable(os.environ, "RAFT_TEST_REPLAY")]
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured:
        values.append(getattr(settings, "RAFT_TEST_REPLAY", None))
    return [str(each).lower() for each in values if each not in ("", None)]


def _is_wanted() -> bool:
    """Return True if one switch is on and none is off, so that a test can override either."""
    return {_SWITCH.get(each) for each in _switches()} == {True}


def _warn(text: str) -> None:
    """Show a warning. It fails no test even under `-W error`, because the program may be right."""
    try:
        warnings.warn(text, stacklevel=1)
    except UserWarning as warning:
        warnings.showwarning(warning, UserWarning, __file__, 0)


class Recording:
    """Records the commands and queries of one test. Does nothing without RAFT_TEST_REPLAY."""

    def __init__(self, fsm: FSM, make_fsm: Factory | None, earlier: Recording | None) -> None:
        """Call this before the node starts. Without `make_fsm`, the replay uses copies of `fsm`.

        `earlier` has recorded the data with which the node starts.
        """
        if wrong := set(_switches()) - set(_SWITCH):
            raise InvalidConfigError(f"RAFT_TEST_REPLAY must be 1 or 0, not {wrong.pop()!r}")
        self._steps: list[Step] = earlier._steps.copy() if earlier else []  # the FSM thread appends
        self._max_steps = len(self._steps) + _MAX_STEPS
        self._make_fsm: Factory | None = None  # None if nothing is to be replayed
        if _is_wanted():
            self._application = own = application_of(fsm)
            if is_comparable(own) or not isinstance(own, PersistentFSM):
                self._make_fsm = make_fsm or _copier(self._application)
            owners = [*type(own).__mro__, getattr(own, "_apply", None)]
            self._own_modules = {getattr(each, "__module__", "") for each in owners}

    def watch(self, node: Raft) -> None:
        """Start to record. The user's machine is left alone, since it may pickle its attributes."""
        if self._make_fsm is None:
            return
        self._machine: Applier = node._core.fsm._machine
        apply, query = self._machine.apply, self._machine.query
        new: list[Log] = []
        # Drops the retries and the entries that open sessions, as the node's wrapper does.
        sessions = ExactlyOnce(cast(FSM, SimpleNamespace(apply=new.append)))

        def record_commands(logs: Sequence[Log], _pause_at: object = None) -> Any:
            # The whole batch is recorded, so it must not pause.
            new.clear()
            for log in logs:
                if log.type is LogType.COMMAND:
                    sessions.apply(log)
            own = [log for log in new if not log.data.startswith(_LIBRARY_PREFIX)]
            return self._record(own, lambda: apply(logs))

        def record_query(question: bytes) -> Any:
            is_repeated = [step.request for step in self._steps[-1:]] == [question]
            is_shared = question.startswith(_LIBRARY_PREFIX)
            is_skipped = is_repeated or is_shared or question == DESCRIBE
            return self._record([] if is_skipped else [question], lambda: query(question))

        vars(self._machine).update(apply=record_commands, query=record_query)

    def _record(self, requests: Sequence[Log | bytes], call: Callable[[], Any]) -> Any:
        # A decorator that overrides the switch has ended by the time of the replay.
        if requests and not _is_wanted():
            self._make_fsm = None
        if not requests or self._make_fsm is None or len(self._steps) >= self._max_steps:
            return call()
        trace = Trace(self._own_modules)
        with trace.observing():
            result = call()
        self._steps += [Step(each, trace) for each in requests]
        return result

    def check(self) -> None:
        """Replay the steps, at most once. Raise `NotDeterministicError` if they show a mistake."""
        __tracebackhide__ = True  # pytest then shows only the message
        make_fsm, self._make_fsm = self._make_fsm, None
        if make_fsm is None or not _is_wanted():
            return
        steps = self._steps[: self._max_steps]
        steps = [i for i in steps if isinstance(i.request, Log) or not i.trace.has_used_mock()]
        steps = list(itertools.takewhile(lambda step: not step.trace.has_used_mock(), steps))
        doubts: list[str] = []
        # Like the node's thread, the replay has a context of its own, as for `decimal`.
        if steps and (mistake := contextvars.Context().run(self._replay, make_fsm, steps, doubts)):
            raise NotDeterministicError(
                f"{mistake}. (Found by RAFT_TEST_REPLAY, which a test can set to 0: see `raft help"
                " testing`)"
            )
        for text in dict.fromkeys(doubts):
            _warn(f"RAFT_TEST_REPLAY found that {text}")

    def _replay(self, make_fsm: Factory, steps: list[Step], doubts: list[str]) -> str:
        with ExitStack() as cleanup, suppress(StateMismatchError):
            root = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raft-"))
            cleanup.callback(random.setstate, random.getstate())

            def make_replica() -> FSM:
                fsm = application_of(make_fsm(tempfile.mkdtemp(dir=root)))
                if fsm is self._application:
                    raise StateMismatchError("there is only one machine, so nothing to compare")
                if isinstance(fsm, PersistentFSM):
                    cleanup.callback(close_replica, fsm)
                new_replica(lambda: fsm)
                if isinstance(fsm, ConfigurationStore):
                    machine = self._machine
                    fsm.store_configuration(machine.configuration_index, machine.configuration)
                return fsm

            return find_mistake(make_replica, steps, doubts.append)
        return ""


def _copier(fsm: FSM) -> Factory | None:
    """Return a function that copies `fsm` as it is now, or None if it cannot be copied."""

    def duplicate(original: FSM) -> FSM:
        locks = [each for each in attributes(original).values() if type(each) in _LOCKS]
        return copy.deepcopy(original, {id(each): _LOCKS[type(each)]() for each in locks})

    if not isinstance(fsm, PersistentFSM):
        with suppress(Exception):  # it may hold a file or a connection
            template = duplicate(fsm)
            return lambda _: duplicate(template)
    return None
