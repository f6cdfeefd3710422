"""Records the content of each mutable object in a state, and puts it back into the same objects.

Unlike a snapshot, this encodes nothing, and keeps the identity of objects and constants. Objects
of one class are read together, by loops that run in C. So there is no copy for each of them.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import cache
from itertools import batched, chain, compress, islice, repeat
from operator import is_
from types import MemberDescriptorType
from typing import Any

from raft.state.schema import Schema
from raft.state.values import JSON_TYPES, SCALARS, built_in_tag

_BATCH_OBJECTS = 4096  # a loop in C holds the GIL, so it must be short enough for heartbeats
_FEW = 32  # a group of fewer objects costs more than a Python loop over them
_SEQUENCES, _MAPPINGS = (list, deque), (dict, Counter, OrderedDict)
_IMMUTABLE_CONTAINERS = tuple, frozendict
_UNSET = sentinel("_UNSET")  # the value of an empty slot
_flatten = chain.from_iterable


class Checkpoint:
    """The state at one moment, except for the content of values that cannot be stored."""

    def __init__(self, schema: Schema, root: object) -> None:
        self.size = 0  # the number of keys and values
        self.is_complete = True  # False if a value was skipped
        self._schema = schema
        self._with_content = {*schema.fields, *_SEQUENCES, *_MAPPINGS, *_IMMUTABLE_CONTAINERS}
        self._groups: list[_Group] = []
        seen: set[int] = set()
        pending = [[root]]
        while pending:
            for values in batched(pending.pop(), _BATCH_OBJECTS, strict=False):
                found = dict(self._find_new_objects(values, seen))
                if sum(map(len, found.values())) < _FEW:
                    self._add_descendants(found, seen)
                for kind, objects in found.items():
                    group = _Group(kind, objects)
                    self._groups.append(group)
                    self.size += sum(map(len, group.columns))
                    has_names = kind in schema.fields and kind.__dictoffset__  # of its fields
                    pending += group.columns[1:] if has_names else group.columns
        # A key is hashed by its fields, so records are restored before dicts.
        self._groups.sort(key=lambda group: group.kind in _MAPPINGS)

    def _find_new_objects(
        self, values: tuple[Any, ...], seen: set[int]
    ) -> Iterator[tuple[type, list[Any]]]:
        """Yield the values that have content, by their class, and add them to `seen`."""
        kinds = set(map(type, values))
        for kind in kinds - JSON_TYPES:
            if kind in self._with_content:
                objects = list(
                    compress(values, map(is_, map(type, values), repeat(kind)))
                    if len(kinds) > 1
                    else values
                )
                ids = set(map(id, objects))
                if len(ids) < len(objects) or not seen.isdisjoint(ids):
                    by_id = dict(zip(map(id, objects), objects, strict=True))
                    objects = list(map(by_id.__getitem__, ids - seen))
                seen |= ids
                if objects:
                    yield kind, objects
            elif not (built_in_tag(kind) in SCALARS or issubclass(kind, (Enum, sentinel))):
                self.is_complete = False

    def _add_descendants(self, found: dict[type, list[Any]], seen: set[int]) -> None:
        """Search ahead, or each link of a chain would be a group. The groups find all the rest."""
        queue = list(_flatten(found.values()))
        for owner in queue:  # grows during the loop
            if len(queue) >= _BATCH_OBJECTS:
                return
            for part in islice(_parts_of(owner), _FEW):
                if type(part) in self._with_content and id(part) not in seen:
                    seen.add(id(part))
                    queue.append(part)
                    found.setdefault(type(part), []).append(part)

    def restore(self) -> None:
        """Give each object the content that it had. Unchanged objects are left alone."""
        for group in self._groups:
            if group.kind not in _IMMUTABLE_CONTAINERS:
                group.restore()

    def changed_objects(self) -> Iterator[object]:
        """Yield the objects whose content has changed. Every server finds the same ones."""
        for group in self._groups:
            if group.kind not in _IMMUTABLE_CONTAINERS:
                yield from group.changed_objects(self._schema)

    def object_ids(self) -> set[int]:
        """Return the ids of the records and containers."""
        return {id(each) for group in self._groups for each in group.objects}


class _Group:
    """Some objects of one class, and the content of all of them in a few flat lists."""

    def __init__(self, kind: type, objects: list[Any]) -> None:
        self.kind, self.objects = kind, objects
        self._slots = _slots_of(kind)
        self._sizes, self.columns = self._read()

    def _containers(self) -> list[Any]:
        if built_in_tag(self.kind):
            return self.objects
        return list(map(vars, self.objects)) if self.kind.__dictoffset__ else []

    def _read(self) -> tuple[list[int], list[list[Any]]]:
        containers = self._containers()
        columns = [list(_flatten(containers))] if containers else []
        if containers and isinstance(containers[0], (dict, frozendict)):
            columns.append(list(_flatten(map(type(containers[0]).values, containers))))
        columns += (
            list(map(getattr, self.objects, repeat(name), repeat(_UNSET))) for name in self._slots
        )
        return list(map(len, containers)), columns

    def changed_objects(self, schema: Schema) -> Iterator[object]:
        if set(map(type, self.objects)) != {self.kind}:
            yield from (each for each in self.objects if type(each) is not self.kind)
            return
        sizes, columns = self._read()
        if sizes == self._sizes and all(map(_is_same, columns, self.columns, strict=True)):
            return
        before, after = self._split(self._sizes, self.columns), self._split(sizes, columns)
        for each, old, new in zip(self.objects, before, after, strict=True):
            if self.kind in schema.fields:
                old, new = self._fields(old, schema), self._fields(new, schema)
            if not _is_equal(old, new, schema):
                yield each

    def _split(self, sizes: list[int], columns: list[list[Any]]) -> Iterator[tuple[Any, ...]]:
        """Yield each object's share of each column."""
        readers, shared = list(map(iter, columns)), len(columns) - len(self._slots)
        for size in sizes or repeat(0, len(self.objects)):
            yield tuple(tuple(islice(i, size if n < shared else 1)) for n, i in enumerate(readers))

    def _fields(self, content: tuple[Any, ...], schema: Schema) -> tuple[Any, ...]:
        """Ignore the order of a record's attributes, and whether a default is on its class."""
        if not self.kind.__dictoffset__:
            return content
        own, fields = dict(zip(*content[:2], strict=True)), schema.fields[self.kind]
        return *(own.get(name, field.default) for name, field in fields.items()), *content[2:]

    def restore(self) -> None:
        if set(map(type, self.objects)) != {self.kind}:
            for each in self.objects:
                object.__setattr__(each, "__class__", self.kind)
        sizes, columns = self._read()
        if sizes == self._sizes and all(map(_is_same, columns, self.columns, strict=True)):
            return
        saved = list(map(iter, self.columns))
        for container, size in zip(self._containers(), self._sizes, strict=True):
            if isinstance(container, dict):
                _refill_dict(container, list(islice(saved[0], size)), list(islice(saved[1], size)))
            elif not _is_same(container, items := list(islice(saved[0], size))):
                container.clear()
                container.extend(items)
        for name, values in zip(self._slots, saved[len(saved) - len(self._slots) :], strict=True):
            for record, value in zip(self.objects, values, strict=True):
                if value is not _UNSET:
                    object.__setattr__(record, name, value)
                elif hasattr(record, name):
                    object.__delattr__(record, name)


def _parts_of(owner: Any) -> Iterable[Any]:
    if isinstance(owner, (dict, frozendict)):
        return owner.values()
    if isinstance(owner, (list, deque, tuple)):
        return owner
    kind: type = type(owner)
    in_slots = [getattr(owner, name, None) for name in _slots_of(kind)]
    return chain(in_slots, vars(owner).values()) if kind.__dictoffset__ else in_slots


@cache
def _slots_of(kind: type) -> list[str]:
    members = _flatten(vars(base).items() for base in kind.__mro__)
    slots = [name for name, each in members if type(each) is MemberDescriptorType]
    return [] if built_in_tag(kind) else [i for i in slots if not i.startswith("_raft_")]


def _is_same(items: Any, saved: list[Any]) -> bool:
    """Compare by identity, because 1 equals True, and equal records may be different objects."""
    return len(items) == len(saved) and all(map(is_, items, saved, strict=True))


def _is_equal(old: Any, new: Any, schema: Schema) -> bool:
    """Compare immutable values by content, because a snapshot does not keep their identity."""
    pairs, seen = [(old, new)], set()
    for one, other in pairs:  # grows during the loop
        kind = type(one)
        if one is other or (id(one), id(other)) in seen:
            continue
        seen.add((id(one), id(other)))
        tag = built_in_tag(kind)
        if kind is not type(other) and (tag is None or tag != built_in_tag(type(other))):
            return False
        if kind in _IMMUTABLE_CONTAINERS:
            if len(one) != len(other):
                return False
            pairs += zip(one, other, strict=True)
            if kind is frozendict:
                pairs += zip(one.values(), other.values(), strict=True)
        elif kind in schema.fields and kind.__dataclass_params__.frozen:
            names = schema.fields[kind]
            pairs += ((getattr(one, i, _UNSET), getattr(other, i, _UNSET)) for i in names)
        elif kind is str:
            if one != other:
                return False
        elif tag not in SCALARS or _stored_form(tag, one) != _stored_form(tag, other):
            return False
    return True


def _stored_form(tag: str, value: object) -> object:
    try:
        return SCALARS[tag].dump(value)
    except TypeError:  # a time zone that cannot be stored
        return value


def _refill_dict(target: dict[Any, Any], keys: list[Any], values: list[Any]) -> None:
    if not _is_same(target, keys):
        target.clear()
    elif _is_same(target.values(), values):
        return
    pairs: Iterable[tuple[Any, Any]] = zip(keys, values, strict=True)
    (dict if type(target) is Counter else type(target)).update(target, pairs)
