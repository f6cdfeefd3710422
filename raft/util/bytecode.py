"""Reads facts from compiled Python code."""

import dis
from collections.abc import Iterator
from types import CodeType


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield `code`, and the functions and classes that it defines, at any depth."""
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from nested_code(each)


def read_imports(code: CodeType) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the module, such as `..prices`, and the names after `import` of each import."""
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    # An import takes its level and its list of names from the two instructions before it.
    for level, names, each in zip(steps, steps[1:], steps[2:], strict=False):
        if each.opname == "IMPORT_NAME":
            imported = names.argval if isinstance(names.argval, tuple) else ()
            yield "." * level.argval + each.argval, imported


def describe_code(value: object) -> str:
    """Return a text that is equal for equal code, whatever its path and its process."""
    if isinstance(value, CodeType):
        names = value.co_names, value.co_varnames, value.co_freevars, value.co_cellvars
        steps = value.co_code, value.co_exceptiontable, value.co_argcount, value.co_kwonlyargcount
        return repr((value.co_name, names, steps, [describe_code(i) for i in value.co_consts]))
    return repr(sorted(map(repr, value)) if isinstance(value, frozenset) else value)
