"""Reads a function's instructions, and finds those that may change a container or a record."""

import dis
import inspect
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from operator import attrgetter
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from raft.state.monitor import (
    AFTER_WRITE,
    BEFORE_WRITE,
    CALL,
    GETTER,
    IN_PLACE,
    TARGET,
    WRITE,
    Marks,
)
from raft.state.targets import Key, Target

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
_NEW_CONTAINERS = list, dict, set, deque, sorted, Counter, OrderedDict, defaultdict
_VARIABLES = "LOAD_FAST", "LOAD_DEREF"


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
        machine: str,
    ) -> None:
        """`look_up` returns the value of a name, or of a module's attribute, or `UNKNOWN`.

        `is_unsafe` returns True for a value whose use may write without a report. `unsafe_names`
        are the attributes that may have such a value. `machine` is the variable that holds the
        state, if that is known.
        """
        self._code, self._look_up, self._is_unsafe = code, look_up, is_unsafe
        self._unsafe_names = unsafe_names
        self._steps = read_steps(code)
        self._indexes = {i.instruction.start_offset: n for n, i in [*enumerate(self._steps)][::-1]}
        self._marks = Marks(code)
        self._values = dict(self._named_values())
        self._own = self._own_variables()
        self._shared = {machine, *self._item_variables()}  # these never hold a private object
        # The steps of each write whose target is checked when it is loaded, and the first of them.
        self._checked: dict[int, Step] = {}

    def find(self) -> Marks:
        """Return the marks."""
        for index, step in enumerate(self._steps):
            if step.name in _VARIABLES and step.value not in self._shared:
                self._mark_target(index)
            if index in self._values:
                value = self._values[index]
                if value is attrgetter and self._has_harmless_names(index):
                    self._mark_function(index, GETTER)
                elif self._is_unsafe(value):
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
        self._marks.can_catch = any(step.name == "PUSH_EXC_INFO" for step in self._steps)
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
        own = self._assigned_variables()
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
        return own

    def _assigned_variables(self) -> set[str]:
        """Return the variables that get all their values from a STORE_FAST."""
        parameters = inspect.getargs(self._code)
        others = *parameters.args, parameters.varargs, parameters.varkw, *self._code.co_cellvars
        return set(self._code.co_varnames).difference(others)

    def _item_variables(self) -> set[str]:
        """Return the variables that only hold items, as in `order = self.orders[number]`.

        The container has a second reference to such an object, so checking it would waste time.
        """
        steps = self._steps
        items: set[int] = set()  # the steps of `a[key]`, `a.get(key)` and `for b in a.values()`
        is_new = False  # the container may be a temporary one, as in `json.loads(text)["order"]`
        for index, step in enumerate(steps):
            if (step.name, step.value) == ("BINARY_OP", "[]"):
                if not is_new and type(steps[index - 1].value) is not slice:
                    items.add(index)
            elif (step.name, step.value) == ("LOAD_ATTR", "get") and not is_new:
                items.update(call for call in self._calls_of(index) if steps[call].value == 1)
            elif step.name == "FOR_ITER" and steps[max(0, index - 3)].value == "values":
                items.add(index)
            if step.name.startswith(("CALL", "BUILD", "STORE", "POP")):
                is_new = step.name.startswith(("CALL", "BUILD"))
        return self._assigned_variables() - {
            step.value
            for index, step in enumerate(steps)
            if step.name == "STORE_FAST" and (step.is_jump_target or index - 1 not in items)
        }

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
        if (
            _is_writing_dunder(name) and not self._initializes_self(index)
        ) or name in self._unsafe_names:
            self._marks.add(step.offset, WRITE)
        elif name in WRITING_ATTRIBUTES and self._variable_before(index) not in self._own:
            self._mark_function(index, CALL)

    def _has_harmless_names(self, index: int) -> bool:
        """Return True for a call such as `attrgetter("price", "owner.name")`."""
        calls = self._calls_of(index)
        if len(calls) != 1:
            return False
        steps = [each for each in self._steps[index + 1 : calls[0]] if each.name != "PUSH_NULL"]
        if not all(each.name == "LOAD_CONST" and type(each.value) is str for each in steps):
            return False
        names = {name for each in steps for name in each.value.split(".")}
        is_unsafe = names & (WRITING_ATTRIBUTES | self._unsafe_names)
        return not is_unsafe and not any(map(_is_writing_dunder, names))

    def _mark_target(self, index: int) -> None:
        """If a step loads the variable of a write's target, have the monitor check that target."""
        step, previous = self._steps[index], self._steps[index - 1]
        target, writes = _TargetParser(self._steps, index).parse()
        if target is None:
            return
        keys = [each for each in (*target.path, target.operand) if isinstance(each, Key)]
        variables = {step.value, *(each.names[0] for each in keys if each.names)}
        # A comprehension can give a variable of an enclosing function a second meaning.
        is_ambiguous = variables & set(self._code.co_freevars) & set(self._code.co_varnames)
        if is_ambiguous or (writes and self._steps[writes[-1]].value in self._unsafe_names):
            return
        is_own = step.value in self._own
        is_deletion = bool(writes) and self._steps[writes[0]].name.startswith("DELETE")
        is_direct = not target.path and target.operand is None and not is_deletion
        if is_direct and (is_own or self._is_new_object(step.value)):
            return  # the usual writes to these need no report at all
        offset, copies = step.offset, 0
        if (previous.offset, previous.name) == (
            offset,
            "STORE_FAST",
        ) and previous.value in variables:
            # The same instruction first assigns that variable, so its report would come too early.
            offset, copies = self._steps[index + 1].offset, int(previous.value == step.value)
        if offset not in self._marks.targets:
            self._marks.add(offset, TARGET)
            self._marks.targets[offset] = target._replace(is_own=is_own, copies=copies)
            for each in writes:
                self._checked[each] = self._steps[writes[0]]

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
        if index in self._checked:
            if self._checked[index].value not in _CONTAINER_OPERATORS:  # those have their own mark
                self._marks.add(following.offset, AFTER_WRITE)
        elif following.is_jump_target:
            self._marks.add(step.offset, BEFORE_WRITE)
            self._marks.add(following.offset, AFTER_WRITE)
        else:
            self._marks.add(following.offset, WRITE)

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
            self._marks.add(step.offset, AFTER_WRITE if index in self._checked else WRITE)
        elif following.value not in self._own:
            self._marks.add(step.offset, IN_PLACE)
            self._marks.variables[step.offset] = following.value


def _is_writing_dunder(name: str) -> bool:
    return name.startswith("__") and name.endswith("__") and name not in _READING_DUNDERS


class _TargetParser:
    """Reads a write such as `order.lines[0].count += 1`, from the load of its variable on."""

    def __init__(self, steps: list[Step], index: int) -> None:
        self._steps, self._index, self._variable = steps, index + 1, steps[index].value

    def parse(self) -> tuple[Target | None, list[int]]:
        """Return the target, if it is one, and the steps of the operator and the store."""
        path: list[str | Key] = []
        while True:
            target = Target(self._variable, tuple(path), None, is_store=True)
            if step := self._take("LOAD_ATTR"):
                if step.value in WRITING_ATTRIBUTES:
                    return target._replace(is_store=False), []
                if step.effect:  # another method
                    return None, []
                path.append(step.value)
            elif self._take("STORE_ATTR", "DELETE_ATTR"):
                return target, [self._index - 1]
            elif self._take("COPY", value=1):
                step = self._take("LOAD_ATTR")
                return self._parse_update(target, step.value) if step else (None, [])
            elif (key := self._parse_key()) is None:
                return None, []
            elif self._take("BINARY_OP", value="[]"):
                path.append(key)
            elif self._take("STORE_SUBSCR", "DELETE_SUBSCR"):
                return target, [self._index - 1]
            else:
                expected = ("COPY", 2), ("COPY", 2), ("BINARY_OP", "[]")
                is_update = all(self._take(name, value=value) for name, value in expected)
                return self._parse_update(target, key) if is_update else (None, [])

    def _take(self, *names: str, value: object = None) -> Step | None:
        """Consume the next step if it is one of these, and no other path leads to it."""
        step = self._steps[self._index]
        if step.name not in names or step.is_jump_target or value not in (None, step.value):
            return None
        self._index += 1
        return step

    def _parse_key(self) -> Key | None:
        if step := self._take("LOAD_CONST", "LOAD_SMALL_INT"):
            return Key((), step.value)
        names = []
        step = self._take(*_VARIABLES)
        while step:
            names.append(step.value)
            step = self._take("LOAD_ATTR")
        return Key(tuple(names)) if names else None

    def _parse_update(self, target: Target, operand: str | Key) -> tuple[Target | None, list[int]]:
        """Skip the right side of an operator such as `+=`, which must have no branches."""
        depth = 0
        while True:
            step = self._steps[self._index]
            if step.is_jump_target or step.instruction.opcode in dis.hasjump:
                return None, []
            if step.name in ("YIELD_VALUE", "RETURN_VALUE", "RAISE_VARARGS", "RERAISE"):
                return None, []
            depth += step.effect
            if depth <= 0:
                break
            self._index += 1
        operator = self._index
        is_update = self._take("BINARY_OP") and self._take("SWAP")
        self._take("SWAP")
        if not (is_update and self._take("STORE_ATTR", "STORE_SUBSCR")):
            return None, []
        return target._replace(operand=operand), [operator, self._index - 1]
