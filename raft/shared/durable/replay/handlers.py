"""Reads from a code object which `finally`, `except` and `with` handlers surround an instruction.

Each handler begins with `PUSH_EXC_INFO`, and the exception table sends the
errors of its own instructions to one further block. That block thus identifies the handler.
"""

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import Literal, NamedTuple


class Handler(NamedTuple):
    """The code that an exception enters."""

    start: int  # the offset of its first instruction
    kind: Literal["finally", "except", "with"]
    discards: bool  # it always ends with `return`, `break` or `continue`


def _describe(own: list[dis.Instruction]) -> Handler:
    names = [each.opname for each in own]
    if names[1:2] == ["WITH_EXCEPT_START"]:
        return Handler(own[0].offset, "with", discards=False)
    # A bare `except` drops the exception at once, and any other tests its class.
    if names[1:2] == ["POP_TOP"] or {"CHECK_EXC_MATCH", "CHECK_EG_MATCH"}.intersection(names):
        return Handler(own[0].offset, "except", discards=False)
    return Handler(own[0].offset, "finally", {"RERAISE", "RAISE_VARARGS"}.isdisjoint(names))


class Handlers:
    """The handlers of one code object."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        entries = bytecode.exception_entries  # type: ignore[attr-defined]  # not in typeshed
        self._targets = {at: each.target for each in entries for at in range(each.start, each.end)}
        instructions, by_target = list(bytecode), defaultdict(list)
        for each in instructions:
            by_target[self._targets.get(each.offset)].append(each)
        self._starts = {each.offset for each in instructions if each.opname == "PUSH_EXC_INFO"}
        self._by_block = {
            block: _describe([each for each in by_target[block] if each.offset >= start])
            for start in self._starts
            if (block := self._targets.get(start)) is not None
        }
        self.finally_lines = {
            each.positions.lineno
            for each in instructions
            if each.positions and each.opname not in ("PUSH_EXC_INFO", "RERAISE")
            if any(handler.kind == "finally" for handler in self.executing(each.offset))
        }
        """The lines of `finally` blocks. The copy that runs without an error has the same lines."""

    def _blocks(self, offset: int) -> Iterator[int]:
        """Yield the blocks that an exception at `offset` would enter, innermost first."""
        while (target := self._targets.get(offset)) is not None:
            yield target
            # The block of a handler that has not begun says nothing about `offset`.
            offset = self._targets.get(target, -1) if target in self._starts else target

    def guarding(self, offset: int) -> list[Handler]:
        """Return the handlers that an exception at `offset` may enter."""
        blocks = set(self._blocks(offset))
        return [each for each in self._by_block.values() if each.start in blocks]

    def executing(self, offset: int) -> list[Handler]:
        """Return the handlers of which the instruction at `offset` is a part, innermost first."""
        return [self._by_block[each] for each in self._blocks(offset) if each in self._by_block]


handlers_of = lru_cache(maxsize=1024)(Handlers)


@lru_cache(maxsize=1024)
def returns_a_value(code: CodeType) -> bool:
    """Return True if a function can return anything but the constants None and False."""
    for before, each in pairwise(dis.get_instructions(code)):
        if each.opname in ("RETURN_VALUE", "RETURN_CONST"):
            last = before if each.opname == "RETURN_VALUE" and not each.is_jump_target else each
            if "CONST" not in last.opname or last.argval not in (None, False):
                return True
    return False
