"""Reads a function's instructions, and finds those that may change a container or a record."""

import dis
import inspect
from collections import deque
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from raft.state.monitor import AFTER_WRITE, BEFORE_WRITE, CALL, IN_PLACE, WRITE, Marks

UNKNOWN = sentinel("UNKNOWN")
_CONSTRUCTORS = "__init__", "__post_init__"
WRITING_ATTRIBUTES = frozenset(
    {
        *("append", "appendleft", "extend", "extendleft", "insert", "add", "setdefault", "update"),
        *("pop", "popleft", "popitem", "remove", "discard", "clear", "subtract"),
        *("sort", "reverse", "rotate", "move_to_end", "_keep_positive"),
        *("difference_update", "intersection_update", "symmetric_difference_update"),
    }
)
_READING_DUNDERS = "__name__", "__qualname__", "__class__", "__doc__", "__members__"
_STORES = "STORE_ATTR", "DELETE_ATTR", "STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"
_CONTAINER_OPERATORS = "+=", "-=", "*=", "|=", "&=", "^="
_CONSTANTS = "LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"
_LITERALS = (*_CONSTANTS, "BUILD_LIST", "BUILD_MAP", "BUILD_SET", "LIST_EXTEND")
_JUMPS = "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"
_NEW_CONTAINERS = list, dict, set, deque, sorted


class Step(NamedTuple):
    """An instruction. One that handles two variables is split into two steps."""

    name: str
    value: Any
    offset: int
    is_jump_target: bool
    effect: int  # on the depth of the stack
    instruction: dis.Instruction


def read_steps(code: CodeType) -> list[Step]:
    """Return the instructions, with one name for all loads of a local variable."""
    steps, is_target = [], False
    for each in dis.Bytecode(code):  # which also labels the exception handlers
        is_target |= each.is_jump_target
        if each.opname in ("EXTENDED_ARG", "NOP"):
            continue
        name = each.opname.replace("_BORROW", "").replace("_CHECK", "")
        parts = [(name, each.argval, dis.stack_effect(each.opcode, each.arg, jump=False))]
        if name.count("_FAST") == 2:
            names = [f"{verb}_FAST" for verb in name.split("_")[::2]]
            effects = [1 if i == "LOAD_FAST" else -1 for i in names]
            parts = list(zip(names, each.argval, effects, strict=True))
        elif name == "BINARY_OP":
            parts = [(name, each.argrepr, -1)]
        for name, value, effect in parts:
            steps.append(Step(name, value, each.offset, is_target, effect, each))
            is_target = False
    return steps


class Finder:
    """Marks the writes of one code object."""

    def __init__(
        self,
        code: CodeType,
        look_up: Callable[[Step, ModuleType | None], object],
        is_unsafe: Callable[[object], bool],
        unsafe_names: set[str],
    ) -> None:
        """`look_up` returns the value of a name, or of a module's attribute, or `UNKNOWN`.

        `is_unsafe` returns True for a value whose use may write without a report. `unsafe_names`
        are the attributes that may have such a value.
        """
        self._code, self._look_up, self._is_unsafe = code, look_up, is_unsafe
        self._unsafe_names = unsafe_names
        self._steps = read_steps(code)
        self._indexes = {i.instruction.start_offset: n for n, i in [*enumerate(self._steps)][::-1]}
        self._marks = Marks(code)
        self._values = dict(self._named_values())
        self._own = self._own_variables()

    def find(self) -> Marks:
        """Return the marks."""
        for index, step in enumerate(self._steps):
            if index in self._values:
                if self._is_unsafe(value := self._values[index]):
                    self._mark_function(index, WRITE if type(value) is FunctionType else CALL)
            elif step.name in ("LOAD_ATTR", "LOAD_SUPER_ATTR"):
                self._mark_attribute(index)
            elif step.name in _STORES:
                self._mark_store(index)
            elif step.name == "BINARY_OP" and step.value in _CONTAINER_OPERATORS:
                self._mark_operator(index)
            elif step.name in ("LOAD_BUILD_CLASS", "LOAD_NAME"):
                self._marks.add(step.offset, WRITE)
        self._drop_repeated_marks()
        return self._marks

    def _drop_repeated_marks(self) -> None:
        """Each report takes time, and none is needed where every path has passed a write."""
        written_at = None
        for step in self._steps:
            if step.is_jump_target or step.name == "RESUME":
                written_at = None
            if written_at is None and self._marks.get(step.offset, 0) & WRITE:
                written_at = step.offset
            elif written_at not in (None, step.offset):
                self._marks.pop(step.offset, None)

    def _named_values(self) -> Iterator[tuple[int, object]]:
        """Yield the steps that load a known value. In `os.path.join`, only the last is unsafe."""
        module = None
        for index, step in enumerate(self._steps):
            if module is None and step.name not in ("LOAD_GLOBAL", "LOAD_DEREF", "IMPORT_NAME"):
                continue
            value, module = self._look_up(step, module), None
            following = self._steps[index + 1]
            is_prefix = following.name == "LOAD_ATTR" and not following.is_jump_target
            if type(value) is ModuleType and is_prefix:
                module, value = value, None
            yield index, value

    def _own_variables(self) -> set[str]:
        """Return the variables that never hold a part of the state, as in `errors = []`."""
        parameters = inspect.getargs(self._code)
        own = set(self._code.co_varnames) - {*parameters.args, parameters.varargs, parameters.varkw}
        fresh = {
            call
            for index, value in self._values.items()
            if any(value is each for each in _NEW_CONTAINERS)
            for call in self._calls_of(index)
        }
        for index, step in enumerate(self._steps):
            if step.name == "STORE_FAST":
                source = self._steps[index - 1]
                is_update = source.name == "BINARY_OP" and source.value.endswith("=")
                is_new = index - 1 in fresh or is_update or self._stores_literal(index)
                if step.is_jump_target or not is_new:
                    own.discard(step.value)
        return own - set(self._code.co_cellvars)

    def _stores_literal(self, index: int) -> bool:
        """Return True for the store in `errors = [0]`, or for either in `errors, seen = [], {}`."""
        previous = self._steps[index - 1]
        if previous.name != "STORE_FAST":
            return previous.name in _LITERALS
        first, second = self._steps[index - 3], self._steps[index - 2]
        is_straight = not (second.is_jump_target or previous.is_jump_target)
        return is_straight and all(i.name in _LITERALS and i.effect == 1 for i in (first, second))

    def _variable_before(self, index: int) -> str:
        """Return the local variable that is on top of the stack before a step, or ""."""
        previous = self._steps[index - 1]
        is_known = previous.name == "LOAD_FAST" and not self._steps[index].is_jump_target
        return previous.value if is_known else ""

    def _calls_of(self, index: int) -> list[int]:
        """Return the steps that call what a step loads, or none if it may have another use."""
        step = self._steps[index]
        if self._steps[index + 1].name == "PUSH_NULL":
            index += 1
        elif step.effect != {"LOAD_GLOBAL": 2, "LOAD_ATTR": 1}.get(step.name):
            return []
        calls, seen = [], set()
        pending = [(index + 1, 0)]  # each with the number of values above the function
        while pending:
            index, depth = pending.pop()
            if index in seen:
                continue
            seen.add(index)
            step = self._steps[index]
            if depth + step.effect < 0:
                if step.name not in ("CALL", "CALL_KW"):
                    return []
                calls.append(index)
                continue
            if (target := step.instruction.jump_target) is not None:
                if target not in self._indexes:
                    return []
                effect = dis.stack_effect(step.instruction.opcode, step.instruction.arg, jump=True)
                pending.append((self._indexes[target], depth + effect))
            if step.name not in (*_JUMPS, "RERAISE", "RAISE_VARARGS"):
                pending.append((index + 1, depth + step.effect))
        return calls

    def _mark_function(self, index: int, bits: int) -> None:
        """Prefer to mark its call, because evaluating the arguments may raise before that."""
        calls = self._calls_of(index)
        for call in calls:
            self._marks.add(self._steps[call].offset, bits)
        if not calls:
            self._marks.add(self._steps[index].offset, WRITE)

    def _mark_attribute(self, index: int) -> None:
        step = self._steps[index]
        name = step.value
        is_dunder = name.startswith("__") and name.endswith("__") and name not in _READING_DUNDERS
        if (is_dunder and not self._initializes_self(index)) or name in self._unsafe_names:
            self._marks.add(step.offset, WRITE)
        elif name in WRITING_ATTRIBUTES and self._variable_before(index) not in self._own:
            self._mark_function(index, CALL)

    def _is_new_object(self, variable: str) -> bool:
        """Return True for the `self` of a constructor."""
        return self._code.co_name in _CONSTRUCTORS and (variable,) == self._code.co_varnames[:1]

    def _initializes_self(self, index: int) -> bool:
        """Return True if a constructor calls another one, or `object.__setattr__` on `self`."""
        step, first, second = (self._steps[min(index + i, len(self._steps) - 1)] for i in range(3))
        if step.value == "__setattr__":
            is_named = first.name == "LOAD_FAST" and second.name == "LOAD_CONST"
            return is_named and self._is_new_object(first.value)
        return step.value in _CONSTRUCTORS and self._is_new_object(self._variable_before(index))

    def _mark_store(self, index: int) -> None:
        """A store that raises has changed nothing, so it is reported when it has succeeded."""
        step, following = self._steps[index : index + 2]
        if step.name == "STORE_ATTR" and self._is_new_object(self._variable_before(index)):
            return
        if step.name == "STORE_SUBSCR" and self._container_of_item(index) in self._own:
            return
        if following.is_jump_target:
            self._marks.add(step.offset, BEFORE_WRITE)
        self._marks.add(following.offset, AFTER_WRITE if following.is_jump_target else WRITE)

    def _container_of_item(self, index: int) -> str:
        """Return the variable of a store as simple as `seen[row.id] = row`, or else ""."""
        while not self._steps[index].is_jump_target:
            index -= 1
            if self._steps[index].name in ("LOAD_FAST", *_CONSTANTS):
                return self._variable_before(index)
            if self._steps[index].name != "LOAD_ATTR":
                break
        return ""

    def _mark_operator(self, index: int) -> None:
        step, following = self._steps[index : index + 2]
        if following.name not in ("STORE_FAST", "STORE_DEREF"):
            self._marks.add(step.offset, WRITE)
        elif following.value not in self._own:
            self._marks.add(step.offset, IN_PLACE)
            self._marks.variables[step.offset] = following.value
