"""The writer of `raft.state 1`, as in versions 0.5.0 to 0.9.0. The vectors check its bytes."""

import hashlib
from collections import deque

from raft.state.machine import _define
from raft.state.schema import ENUM, RECORD, is_constant
from raft.state.values import SCALARS, is_json_scalar
from raft.state.writer import to_line
from raft.testing.determinism import snapshot_bytes


def legacy_snapshot(machine, line_bytes=1 << 16, line_depth=30):
    header = snapshot_bytes(machine).splitlines(keepends=True)[1]
    defaults = _define(type(machine)).schema.default_ids
    lines = _lines(machine, lambda record: id(record) in defaults, line_bytes, line_depth)
    return b"".join([b"raft.state 1\n", header, *lines])


def legacy_digest(machine):
    return hashlib.sha256(b"".join(_lines(machine, is_constant, 1 << 16, 30))).digest()


def _lines(machine, is_copied, line_bytes, line_depth):
    """Yield the lines. Unlike the original, this does not end one after 65,536 objects."""
    schema, numbers, count, size = _define(type(machine)).schema, {id(machine): 0}, 1, 0
    unfinished = deque([(0, machine, None)])

    def tree(value, depth):
        nonlocal count, size
        size += len(value) + 8 if type(value) in (str, bytes) else 16
        if is_json_scalar(value):
            return value
        if (tag := schema.tag(value)) in SCALARS:
            return [tag, *SCALARS[tag].dump(value)]
        if tag is ENUM:
            return {type(value).__name__: value._name_}
        if tag == "tuple":
            return [tag, *[tree(each, depth + 1) for each in value]]
        if id(value) in numbers:
            return ["ref", numbers[id(value)]]
        number, count = count, count + 1
        if not (tag is RECORD and is_copied(value)):
            numbers[id(value)] = number
        if tag is RECORD:
            return {type(value).__name__: content(number, value, None, depth + 1)[0]}
        head = [tag, value.maxlen] if tag == "deque" else [tag]
        groups = iter(value.items()) if isinstance(value, dict) else zip(value)
        return head + content(number, value, groups, depth + 1) if value else head

    def content(number, value, groups, depth):
        trees, end = [], size + line_bytes
        if depth < line_depth:
            if groups is None:
                return [{i: tree(each, depth) for i, each in schema.field_values(value).items()}]
            for group in groups:
                trees += [tree(each, depth) for each in group]
                if size > end:
                    break
            else:
                return trees
        unfinished.append((number, value, groups))
        return [None] if groups is None else [*trees, {}]

    while unfinished:
        number, value, groups = unfinished.popleft()
        yield to_line([number, *content(number, value, groups, 0)])
