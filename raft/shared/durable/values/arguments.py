"""The arguments of a step: their digest, and the changes that the step makes to them.

A replay skips the step, so it must repeat those changes. The record holds only the difference, and
a replay applies it in place, because the function may have other names for the same objects. The
digest covers plain data, dataclasses, Pydantic models, and the primary keys of Django and
SQLAlchemy objects.
"""

import gc
import hashlib
import io
import operator
import pickle
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import chain, cycle, groupby, islice, repeat, zip_longest
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CellType,
    FunctionType,
    MethodType,
    MethodWrapperType,
    ModuleType,
)
from typing import Any, NamedTuple
from uuid import UUID

from raft.encoding.values import dump_value
from raft.shared.durable.checks.hidden_items import digest_of_strings
from raft.shared.durable.identity import carries_data, describe_step
from raft.shared.durable.values.data_objects import (
    BUILT_IN_BASES,
    SCALAR_TYPES,
    built_in_base,
    delete_attribute,
    hidden_fields,
    is_data_class,
    is_url_class,
    read_attributes,
    row_identity,
    write_attributes,
)
from raft.shared.durable.values.describing import Describer, field_types, is_unrecorded
from raft.shared.durable.values.ownership import Ownership
from raft.shared.durable.values.rebuilding import Rebuilder, VerdictHook, warn_of_changed_types

_MAX_OBJECTS = 20_000  # containers and objects that are examined in the arguments of one step
_MAX_CHANGE_BYTES = 128 * 1024  # of the changes that any step may make; larger ones need room
_MAX_SHORT_ROWS = 32  # a longer list of containers counts as long
_MAX_SHORT_ITEMS = 256  # any longer list or dict counts as long
_OWNER = -1  # in a path, the position of a method's owner among the arguments
_MAX_DEPTH = 50  # levels of nesting that are examined
_ONLY_STR = frozenset({str})
_TEXT_TYPES = date, time, timedelta, Decimal, UUID, PurePath  # identified by their `str`
_DATA_TYPES = (Enum, *_TEXT_TYPES, *BUILT_IN_BASES.values())
_COMPARABLE_TYPES = SCALAR_TYPES | {date, datetime, time, timedelta, Decimal, UUID}
_DICT_VIEW_TYPES: tuple[type, ...] = type({}.keys()), type({}.values()), type({}.items())
# Files and cursors are iterators too, but steps share them for other reasons than to read on.
_ITERATOR_MODULES = "builtins", "itertools", "collections", "_collections", "csv", "_csv"
_METHOD_TYPES = MethodType, BuiltinMethodType, MethodWrapperType
_CALLBACK_TYPES = partial, *_METHOD_TYPES

_ALL_CHANGES_LOST = Describer().pack([False, []])
_ADVICE = (
    "An earlier step put that object into one of its arguments. Return plain data from the step"
    " instead"
)


def _encode(form: Any) -> bytes:
    try:
        return dump_value(form)
    except ValueError:  # a string has a lone surrogate
        return ascii(form).encode()


def _digest(form: Any) -> bytes:
    return hashlib.blake2b(_encode(form), digest_size=8).digest()


class ChangeConflictError(Exception):
    """A recorded change does not fit the state of the object that a replay would apply it to."""


class _Snapshot(NamedTuple):
    """An object among the arguments, as it was before the step."""

    value: Any
    path: tuple[Any, ...]
    """The argument's position or name, followed by the keys and indexes that lead to the object."""
    content: Any
    """A shallow copy as a list, dict or set, or None if changes to the object are not tracked."""
    form: Any
    """The object's data as lists, dicts and scalars, in an order that every process agrees on."""


class _Table(NamedTuple):
    """A long list of flat dicts with the same keys. Its rows get snapshots only on demand."""

    path: tuple[Any, ...]
    rows: list[dict[str, Any]]
    forms: list[dict[str, Any]]
    keys: list[str]  # of all rows
    values: list[Any]

    def is_unchanged(self) -> bool:
        has_same_keys = list(chain.from_iterable(self.rows)) == self.keys
        return has_same_keys and all(
            map(operator.is_, _all_values(self.rows), self.values, strict=False)
        )


def _all_values(rows: list[Any]) -> list[Any]:
    """Return the values of some dicts, and perhaps their keys, without a view for each dict."""
    return gc.get_referents(*rows)


def _read_table(rows: list[Any], path: tuple[Any, ...]) -> _Table | None:
    """Return a list as a table, if it is one. No Python code runs for each row."""
    if set(map(type, rows)) != {dict} or _form_of_flat_content(first := rows[0]) is None:
        return None
    forms = list(map(dict.fromkeys(sorted(first)).__or__, rows))  # with the keys in order
    keys, values = list(chain.from_iterable(rows)), _all_values(rows)
    is_table = keys == list(first) * len(rows) and SCALAR_TYPES.issuperset(map(type, values))
    return _Table(path, rows, forms, keys, values) if is_table else None


def read_content(value: Any) -> Any:
    """Return a shallow copy of a container or data class, or None for any other object."""
    cls = type(value)
    if cls in (dict, list, set):
        return value.copy()
    if (base := built_in_base(cls)) is None:
        return read_attributes(value) if is_data_class(cls) else None
    if issubclass(base, dict):
        return dict(base.items(value))
    if base in (set, frozenset):
        return set(base.__iter__(value))
    return list(base.__iter__(value)) if base in (list, tuple, deque, bytearray) else None


def form_of_leaf(value: Any) -> Any:
    """Return the data of an object without content. Clients and the like count as None."""
    cls = type(value)
    if issubclass(cls, Enum) and type(value.value) in SCALAR_TYPES:
        return value.value
    if issubclass(cls, Enum):
        return value.name
    if issubclass(cls, _TEXT_TYPES) or is_url_class(cls):
        return str(value)
    base = built_in_base(cls)
    return base.__getnewargs__(value)[0] if base in (str, bytes, int, float) else None


def _held_objects(value: Any) -> list[Any]:
    """Return the objects that a step can change through a view, a callback and the like."""
    cls = type(value)
    if cls is partial:
        return [value.func, *value.args, *value.keywords.values()]
    if cls is frozendict:  # it has no form, because that would change the digests of stored steps
        values = value.values()
        return [i for i in values if type(i) is frozendict or read_content(i) is not None]
    if cls in _METHOD_TYPES:
        return [] if read_content(value.__self__) is None else [value.__self__]
    if issubclass(cls, _DICT_VIEW_TYPES):
        # `value.mapping` is only a proxy, and `changes` must recognize a dict that is global.
        return gc.get_referents(value)[:1]
    if not _is_iterator(cls) or cls is cycle or cls.__dictoffset__:
        return []  # the containers in a `cycle` or a `csv.DictReader` are its own state
    held = []
    for each in gc.get_referents(value):
        # `zip_longest` puts NULL into its tuple of iterators, so reading that would crash Python.
        is_holder = type(each) is CellType or (cls is zip_longest and type(each) is tuple)
        held += gc.get_referents(each) if is_holder else [each]
    return [
        each
        for each in held
        if _is_iterator(type(each))
        or type(each) in _CALLBACK_TYPES
        or read_content(each) is not None
    ]


def _is_iterator(cls: type) -> bool:
    return "__next__" in vars(cls) and cls.__module__ in _ITERATOR_MODULES


def _public_data(value: object) -> dict[str, Any]:
    """Return the public attributes of an object that hold data, as opposed to clients and such."""
    cls = type(value)
    if hasattr(cls, "__slots__"):
        attributes = list(read_attributes(value).items())
    elif cls.__dictoffset__ and not issubclass(cls, (type, ModuleType)):
        attributes = list(object.__getattribute__(value, "__dict__").items())
    else:  # steps may share an object that is written in C, such as a cursor
        return {}
    return {k: v for k, v in attributes if _is_data(type(v)) and not k.startswith("_")}


def _has_attributes_beside_items(value: object) -> bool:
    """Return True for an instance of a container's subclass, whose content omits its attributes."""
    cls = type(value)
    if cls in (dict, list, set, tuple) or built_in_base(cls) is None:
        return False
    if cls.__dictoffset__:
        return object.__getattribute__(value, "__dict__") is not value
    return bool(getattr(cls, "__slots__", ()))


def _is_data(cls: type) -> bool:
    return cls in SCALAR_TYPES or issubclass(cls, _DATA_TYPES) or is_data_class(cls)


def _was_assigned_to(value: object, before: dict[str, Any]) -> bool:
    """Return True if a public attribute has got another value since `_public_data` was called."""
    after = _public_data(value)
    return before.keys() != after.keys() or any(
        old is not (new := after[name])
        and not (type(old) is type(new) and type(old) in _COMPARABLE_TYPES and old == new)
        for name, old in before.items()
    )


def _form_of_flat_content(content: Any) -> Any:
    """Return the form of a list or dict of scalars, or else None. This is only a fast path."""
    if type(content) is list:
        return content if SCALAR_TYPES.issuperset(map(type, content)) else None
    is_flat = (
        type(content) is dict
        and _ONLY_STR.issuperset(map(type, content))
        and SCALAR_TYPES.issuperset(map(type, content.values()))
    )
    return dict(sorted(content.items())) if is_flat else None


def _is_long(content: list[Any] | dict[Any, Any]) -> bool:
    if len(content) <= _MAX_SHORT_ROWS:
        return False
    has_rows = type(content) is list and type(content[0]) not in SCALAR_TYPES
    return has_rows or len(content) > _MAX_SHORT_ITEMS


class _DataPickler(pickle.Pickler):
    """Writes all that a value's form depends on, and refuses objects that are not data.

    Nothing reads these bytes. A pickler walks built-in containers ten times as fast as `_examine`.
    """

    def reducer_override(self, value: Any) -> Any:
        if value is tuple:
            return NotImplemented
        if (data := read_content(value)) is None and (data := form_of_leaf(value)) is None:
            raise pickle.PicklingError
        return tuple, (type(value).__qualname__, data)


def _digest_of_items(content: Any) -> bytes | None:
    """Return a quick digest of a container's items, or None for a cycle or for other objects."""
    pickler = _DataPickler(written := io.BytesIO(), protocol=5)
    pickler.fast = True  # the bytes must not depend on which equal items are the same object
    with suppress(Exception):  # a user-defined `__str__` may raise anything
        pickler.dump(content)
        return hashlib.blake2b(written.getbuffer(), digest_size=16).digest()
    return None


def is_plain_call(call: Sequence[Any]) -> bool:
    """Return True if a step has only scalar arguments, and a function that carries no data."""
    function, args, named = call
    has_scalars = SCALAR_TYPES.issuperset(map(type, (*args, *(named or {}).values())))
    return has_scalars and (function is None or not carries_data(function))


def hides_item(call: Sequence[Any], items: Sequence[Any]) -> bool:
    """Return True if a call may depend on a loop's current item in a way that its digest misses.

    `call` holds the step's function and arguments, and `items` the values of the loop's variables.
    """
    values, has_hidden_data = list(call), False
    for value in islice(values, _MAX_OBJECTS):  # the list grows meanwhile
        content = read_content(value)
        is_leaf_data = type(value) in SCALAR_TYPES or form_of_leaf(value) is not None
        if (is_leaf_data or content is not None) and any(value is item for item in items):
            return False
        if type(value) is partial:
            values += [value.func, *value.args, *value.keywords.values()]
        elif content is not None:
            values += [*content, *content.values()] if type(content) is dict else content
        elif not is_leaf_data:
            has_hidden_data |= carries_data(value)
    return has_hidden_data or len(values) > _MAX_OBJECTS


def plain_digest(function: object, args: Sequence[Any], caller: object) -> bytes:
    """Return `StepArguments.digest` quickly if a plain function gets only scalars, or else b""."""
    is_plain = type(function) is FunctionType and SCALAR_TYPES.issuperset(map(type, args))
    return _digest([*args, describe_step(function, caller)]) if is_plain else b""


class StepArguments:
    """The arguments of one call of a step. Create it before the step runs or is replayed.

    With `may_shorten`, a quick digest stands for the items of each long list or dict.
    """

    digest: bytes
    """Eight bytes that identify the function and its plain arguments, in every process."""
    hidden: bytes | None = None
    """A digest of the strings in the objects and the closure that `digest` omits, if any."""
    fingerprint: bytes | None = None
    """The fingerprints that a replay compares, if the run has recorded any (`fingerprints.py`)."""
    is_shortened = False
    """True if a quick digest was used. `digest` is then an outline, and no change is tracked."""
    outline: bytes | None = None
    """The digest of the shortened arguments, if a replay needs no more than those."""
    is_large = False
    """True if `changes` has exceeded the size that any step may record."""
    is_dropped = False
    """True if these changes did not fit into the further room either, so that some are missing."""

    def __init__(
        self,
        function: object,
        args: Sequence[Any],
        named: Mapping[str, Any],
        caller: object = None,
        *,
        may_shorten: bool = False,
    ) -> None:
        while isinstance(function, partial):
            args, named = (*function.args, *args), {**function.keywords, **named}
            function = function.func
        self._function, self._may_shorten = function, may_shorten
        self._snapshots: dict[int, _Snapshot] = {}  # by the id of the object
        self._tables: list[_Table] = []
        self._row_ids: set[int] = set()  # of these tables
        # Objects that are not data, such as Django models, each with its path and public values.
        self._others: list[tuple[object, tuple[Any, ...], dict[str, Any]]] = []
        if SCALAR_TYPES.issuperset(map(type, args)):
            forms = list(args)
        else:
            forms = [self._examine_argument(value, at) for at, value in enumerate(args)]
        if named:
            forms.append({key: self._examine_argument(named[key], key) for key in sorted(named)})
        omitted: list[object] = []  # data that only `hidden` covers
        if type(function) in _METHOD_TYPES:
            owner = function.__self__  # type: ignore[attr-defined]  # these types have it
            form = self._examine_argument(owner, _OWNER)
            # The state of a mutable owner, such as a client's counters, does not identify the call.
            if form is not None and type(owner).__hash__ is not None:
                forms.append(form)
            elif form is not None and is_data_class(type(owner)):
                omitted.append(owner)
        elif type(function) is FunctionType and carries_data(function):
            omitted.append(function)
        if function is not None:
            forms.append(describe_step(function, caller))
        self.digest = _digest(forms)
        if omitted or self._others:
            self.hidden = digest_of_strings(chain(omitted, (each[0] for each in self._others)))

    @property
    def has_objects(self) -> bool:
        """True if the arguments include an object that is not data, such as an iterator."""
        return bool(self._others)

    def note_outline(self, short: StepArguments) -> None:
        """Set `outline` from the same call's shortened arguments, unless they miss an object."""
        if short.hidden == self.hidden and len(short._others) == len(self._others):
            self.outline = short.digest

    def _examine_argument(self, value: Any, key: int | str) -> Any:
        if type(value) in SCALAR_TYPES:
            return value
        try:
            return self._examine(value, (key,))
        except Exception:  # noqa: BLE001 - a user-defined `__str__` or `__hash__` may raise anything
            return None

    def _examine(self, value: Any, path: tuple[Any, ...]) -> Any:
        """Take snapshots of a value and of the objects in it, and return its form."""
        if type(value) in SCALAR_TYPES:
            return value
        if id(value) in self._row_ids:
            self._expand_tables()
        if (known := self._snapshots.get(id(value))) is not None:
            return known.form
        if len(self._snapshots) + len(self._row_ids) >= _MAX_OBJECTS or len(path) > _MAX_DEPTH:
            return None
        content = read_content(value)
        if content is not None and _has_attributes_beside_items(value):
            self._others.append((value, path, _public_data(value)))
        is_long = self._may_shorten and type(content) in (list, dict) and _is_long(content)
        if is_long and (digest := _digest_of_items(content)):
            self.is_shortened, content = True, [digest]
        if content is None:
            if (form := form_of_leaf(value)) is None:
                self._others.append((value, path, _public_data(value)))
                for at, held in enumerate(_held_objects(value)):
                    self._examine(held, (*path, at))
                form = row_identity(value)
        elif (form := _form_of_flat_content(content)) is None:
            self._snapshots[id(value)] = _Snapshot(value, path, content, None)  # breaks cycles
            form = self._examine_content(content, path)
        if type(content) is dict and not issubclass(type(value), dict):  # a data class
            form = [type(value).__qualname__, form]
        self._snapshots[id(value)] = _Snapshot(value, path, content, form)
        return form

    def _examine_table(self, rows: list[Any], path: tuple[Any, ...]) -> Any:
        """Return the form of a table, or else None. This is only a fast path."""
        ids, count = set(map(id, rows)), len(self._snapshots) + len(self._row_ids) + len(rows)
        is_new = len(ids) == len(rows) and ids.isdisjoint(chain(self._snapshots, self._row_ids))
        is_within_limits = count <= _MAX_OBJECTS and len(path) < _MAX_DEPTH
        if not (is_new and is_within_limits and (table := _read_table(rows, path))):
            return None
        self._tables.append(table)
        self._row_ids = self._row_ids | ids if self._row_ids else ids
        return table.forms

    def _expand_tables(self) -> None:
        for path, rows, forms, keys, _ in self._tables:
            for at, (row, form) in enumerate(zip(rows, forms, strict=True)):
                content = {key: form[key] for key in keys[: len(form)]}
                self._snapshots[id(row)] = _Snapshot(row, (*path, at), content, form)
        self._tables, self._row_ids = [], set()

    def _examine_content(self, content: Any, path: tuple[Any, ...]) -> Any:
        if type(content) is list:
            if len(content) > _MAX_SHORT_ROWS and (forms := self._examine_table(content, path)):
                return forms
            return [self._examine(item, (*path, at)) for at, item in enumerate(content)]
        if type(content) is dict and _ONLY_STR.issuperset(map(type, content)):
            return {key: self._examine(content[key], (*path, key)) for key in sorted(content)}
        keys = [(_encode(self._form_of_key(key)), key) for key in content]
        keys.sort(key=operator.itemgetter(0))
        self._examine_keys(keys, path)
        if type(content) is set:
            return [form for form, _ in keys]
        return [[form, self._examine(content[key], (*path, form))] for form, key in keys]

    def _form_of_key(self, key: Any) -> Any:
        """Return the form of a dict key or set member, which is also its place in the path."""
        return key if type(key) in SCALAR_TYPES else _Key(None, [key], {}).digest

    def _examine_keys(self, keys: list[tuple[bytes, Any]], path: tuple[Any, ...]) -> None:
        for form, key in keys:
            if type(key) not in SCALAR_TYPES:
                self._examine(key, (*path, [form]))

    # ---- recording ----

    def changes(self, caller: object = None, room: Callable[[], int] = int) -> bytes | None:
        """Return the encoded changes that the step has made, or None if it has made none.

        `caller` is the durable function. Its global and closure variables are left out: they
        outlive an execution, so a replay must not change them again. `reapply` finds the other
        long-lived objects, with a search that would be too slow for each new step. `room` returns
        the number of bytes that the run has left for large changes.
        """
        if not self._snapshots:
            return None
        if not all(map(_Table.is_unchanged, self._tables)):
            self._expand_tables()
        changed = [
            (before, after)
            for before in self._snapshots.values()
            if before.content is not None
            and not _is_unchanged(before.content, after := read_content(before.value))
        ]
        # Repeating a change to another object could break it, as with a client that has connected.
        lost = [path for value, path, before in self._others if _was_assigned_to(value, before)]
        if changed or lost:
            self._expand_tables()
            lasting = set(map(id, _lasting_objects(caller, self._function)))
            roots = [each.path for each in self._snapshots.values() if id(each.value) in lasting]
            changed = [each for each in changed if not _is_below(each[0].path, roots)]
            lost = [path for path in lost if not _is_below(path, roots)]
        if not changed and not lost:
            return None
        return self._pack_within_limits(changed, room, is_complete=not lost)

    def _pack_within_limits(
        self, changed: list[tuple[_Snapshot, Any]], room: Callable[[], int], *, is_complete: bool
    ) -> bytes:
        """Encode the changes, and set `is_large` and `is_dropped`. Large changes may use `room`."""
        describer = Describer(self._address_of)
        packed = self._pack_changes(describer, changed, is_complete=is_complete)
        self.is_large = self.is_dropped = (
            describer.has_overflowed or len(packed) > _MAX_CHANGE_BYTES
        )
        if self.is_large and (max_bytes := room()) > 0:
            describer = Describer(self._address_of, max_bytes)
            large = self._pack_changes(describer, changed, is_complete=is_complete)
            # A large argument may be a cache, which works when it is empty, but not with stand-ins.
            if 0 < len(large) <= max_bytes and not describer.has_stand_ins:
                self.is_dropped = False
                return large
        return packed if 0 < len(packed) <= _MAX_CHANGE_BYTES else _ALL_CHANGES_LOST

    def _pack_changes(
        self, describer: Describer, changed: list[tuple[_Snapshot, Any]], *, is_complete: bool
    ) -> bytes:
        try:
            descriptions = [_describe_change(describer, *each) for each in changed]
            return describer.pack([is_complete, descriptions, self._types_of_fields(changed)])
        except Exception:  # noqa: BLE001 - too large, or a user-defined `__eq__` has raised
            return b""

    def _classes(self) -> set[type]:
        return {type(each.value) for each in self._snapshots.values()}

    def _types_of_fields(self, changed: list[tuple[_Snapshot, Any]]) -> dict[str, Any]:
        """Return the `field_types` of the fields that may hold a change, by the class's name."""
        names = set()
        for before, after in changed:
            assigned = _compare_dicts(before.content, after)[1] if type(after) is dict else []
            names |= {key for key in (*before.path, *assigned) if type(key) is str}
        return {
            cls.__qualname__: types
            for cls in self._classes()
            if (types := {name: each for name, each in field_types(cls).items() if name in names})
        }

    def _address_of(self, value: object) -> bytes | None:
        snapshot = self._snapshots.get(id(value))
        return None if snapshot is None else _digest(snapshot.path)

    # ---- replaying ----

    def objects(self) -> dict[int, object]:
        """Return the containers and other objects in the arguments, by id."""
        self._expand_tables()
        return {key: each.value for key, each in self._snapshots.items()}

    def iterators(self, caller: object) -> dict[int, object]:
        """Return the arguments that are iterators made by the durable function `caller`, by id.

        That includes the iterators that they read from. A replay creates new iterators, and cannot
        advance them as the step did.
        """
        iterators = [(value, path) for value, path, _ in self._others if _is_iterator(type(value))]
        arguments = [path for _, path in iterators if len(path) == 1]
        # `groupby` skips the rest of a group by itself, and `repeat` has only one item.
        harmless = [
            path
            for value, path in iterators
            if type(value) is repeat or (type(value) is groupby and len(path) > 1)
        ]
        found = {
            id(value): value
            for value, path in iterators
            if _is_below(path, arguments) and not _is_below(path, harmless)
        }
        for each in _lasting_objects(caller, self._function) if found else ():
            found.pop(id(each), None)
        return found

    def reapply(
        self,
        changes: bytes,
        on_verdict: VerdictHook | None = None,
        ownership: Ownership | None = None,
        used_later: Container[int] | None = None,
    ) -> bool:
        """Repeat the recorded `changes`. Return False if any of them is lost.

        A change is lost if it could not be recorded, or if what it replaces is not as it was in the
        first execution. Long-lived objects are left alone. If this execution has created one, its
        change counts as lost, because the function may depend on it.

        A replay that reorders calls passes `used_later`: the ids of the objects in the calls that
        were recorded after this one, but whose changes are already repeated. These objects may only
        gain keys or members. Any other change to them raises `ChangeConflictError`, and so does a
        change that does not fit. The state of a dataclass whose method is the step is only lost,
        because it may be a client's counter that the function never reads.
        """
        self._expand_tables()
        snapshots = {_digest(each.path): each for each in self._snapshots.values()}
        rebuilder = Rebuilder(changes, _ADVICE)
        rebuilder.objects.update({address: each.value for address, each in snapshots.items()})
        is_complete: bool = rebuilder.descriptions[0]
        for types in rebuilder.descriptions[2:]:  # absent if the changes could not be recorded
            for cls in self._classes():
                if cls.__qualname__ in types:
                    warn_of_changed_types(cls, types[cls.__qualname__])
        shared = ownership.find_shared() if ownership else set()
        for address, *change in rebuilder.descriptions[1]:
            try:
                before = snapshots[address]
                is_older = ownership is not None and ownership.is_older(before.value)
                if is_older or id(before.value) in shared:
                    _skip_change(rebuilder, before, *change[1:])
                    is_complete &= is_older
                else:
                    is_complete &= _apply_change(rebuilder, before, *change, used_later=used_later)
            except Exception as error:  # the arguments have another structure or content this time
                if used_later is not None and not self._is_in_owner(snapshots.get(address)):
                    raise ChangeConflictError from error
                is_complete = False
        rebuilder.on_verdict = on_verdict
        return is_complete

    def _is_in_owner(self, snapshot: _Snapshot | None) -> bool:
        """Return True if an object is part of the dataclass or model whose method is the step."""
        if snapshot is None or snapshot.path[0] != _OWNER:
            return False
        return is_data_class(type(getattr(self._function, "__self__", None)))


class _Key(StepArguments):
    """Computes the digest of one key. It skips the objects in its sets, which may refer back."""

    def _form_of_key(self, key: Any) -> Any:
        return None if is_data_class(type(key)) else self._examine(key, ())

    def _examine_keys(self, keys: list[tuple[bytes, Any]], path: tuple[Any, ...]) -> None:
        pass


def _is_below(path: tuple[Any, ...], roots: list[tuple[Any, ...]]) -> bool:
    return any(path[: len(root)] == root for root in roots)


def _is_unchanged(before: Any, after: Any) -> bool:
    if len(before) != len(after):
        return False
    if type(before) is set:
        return set(map(id, before)) == set(map(id, after))
    if type(before) is dict and not all(
        map(operator.is_, before.values(), after.values(), strict=False)
    ):
        return False
    return all(map(operator.is_, before, after, strict=False))


def _lasting_objects(caller: Any, step_function: Any) -> Iterator[object]:
    """Yield the objects that exist before a durable function is called, and after it has ended."""
    variables = list(getattr(step_function, "__globals__", {}).values())
    if type(caller) is MethodType:
        variables += [caller.__self__, *read_attributes(caller.__self__).values()]
    # A decorated function is in the closure of its wrapper.
    functions, seen = [getattr(caller, "__func__", caller)], set()
    while functions:
        if type(function := functions.pop()) is not FunctionType or function in seen:
            continue
        seen.add(function)
        enclosed = list(function.__defaults__ or ())
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                enclosed.append(cell.cell_contents)
        functions += [*enclosed, getattr(function, "__wrapped__", None)]
        variables += [*enclosed, *function.__globals__.values()]
    yield from variables
    for module in {id(each): each for each in variables if type(each) is ModuleType}.values():
        yield from list(vars(module).values())


# A change is a list: the object's address, a check of its earlier state, what to remove, and what
# to add. For a sequence, the last part lists its new items instead. For a set, the check is of its
# order after the change.


def _describe_change(describer: Describer, before: _Snapshot, after: Any) -> list[Any]:
    address, old = _digest(before.path), before.content
    if type(old) is list:
        parts = _describe_items(describer, old, after)
        # Appending does not depend on the earlier items, which may include a timestamp.
        is_appended = len(after) > len(old) and all(map(operator.is_, old, after, strict=False))
        return [address, len(old) if is_appended else _digest(before.form), [], parts]
    if type(old) is set:
        # `after` is a copy, which may have another order.
        removed, added = old - after, [m for m in set.__iter__(before.value) if m not in old]
        is_bookkeeping = before.path[-1] == "__pydantic_fields_set__"
        return [
            address,
            None if is_bookkeeping else _digest_of_order(before.value),
            *([describer.describe(m) for m in each] for each in (removed, added)),
        ]
    removed, assigned = _compare_dicts(old, after)
    hidden = hidden_fields(type(before.value))
    check = _digest_of_entries(old, [*removed, *assigned])
    keys = [describer.describe(key) for key in removed]
    entries = [
        [
            describer.describe(key),
            (describer.describe_hidden if key in hidden else describer.describe)(after[key]),
        ]
        for key in assigned
    ]
    return [address, check, keys, entries]


def _describe_items(describer: Describer, old: list[Any], new: list[Any]) -> list[Any]:
    """Describe `new` by slices of `old`, as `[start, stop]`, and by new items, as `[item]`."""
    positions = {id(item): at for at, item in reversed(list(enumerate(old)))}
    parts: list[list[Any]] = []
    for item in new:
        stop = parts[-1][1] if parts and len(parts[-1]) == 2 else len(old)
        if stop < len(old) and old[stop] is item:
            parts[-1][1] += 1
        elif (at := positions.get(id(item))) is not None:
            parts.append([at, at + 1])
        else:
            parts.append([describer.describe(item)])
    return parts


def _compare_dicts(old: dict[Any, Any], new: dict[Any, Any]) -> tuple[list[Any], list[Any]]:
    """Return the keys to remove and then to assign, so that `old` becomes `new`, in its order."""
    remaining, in_place = iter(old), set()
    for key in new:
        if key not in remaining:  # this advances the iterator past the key
            break
        in_place.add(key)
    removed = [key for key in old if key not in in_place]
    return removed, [key for key in new if key not in in_place or new[key] is not old[key]]


def _digest_of_entries(content: dict[Any, Any], keys: list[Any]) -> bytes:
    values = [content.get(key) for key in keys]
    return _digest([value if type(value) in SCALAR_TYPES else None for value in values])


def _digest_of_order(members: set[Any]) -> bytes:
    return StepArguments(None, list(members), {}).digest


def _skip_change(
    rebuilder: Rebuilder, before: _Snapshot, removed: list[Any], added: list[Any]
) -> None:
    """Rebuild the objects of a change without applying it, because later changes may use them."""
    parts = added if type(before.content) is set else chain.from_iterable(added)
    for description in chain(removed, parts):
        with suppress(KeyError):  # it refers to an item that has left the long-lived object
            rebuilder.rebuild(description)


def _apply_change(
    rebuilder: Rebuilder,
    before: _Snapshot,
    check: Any,
    removed: list[Any],
    added: list[Any],
    *,
    used_later: Container[int] | None,
) -> bool:
    """Apply a change in place, or raise `ChangeConflictError`. Return False if a part is lost."""
    target, old, rebuild = before.value, before.content, rebuilder.rebuild
    is_late = used_later is not None and id(target) in used_later
    if is_late and (removed or type(old) is list):
        raise ChangeConflictError
    if type(old) is list:
        items = [
            item
            for part in added
            for item in (old[part[0] : part[1]] if len(part) == 2 else [rebuild(part[0])])
        ]
        if check not in (len(old), _digest(before.form)):
            raise ChangeConflictError
        base = built_in_base(type(target))
        base.clear(target)
        base.extend(target, items)
        return True
    keys = [rebuild(key) for key in removed]
    if type(old) is set:
        if used_later is not None and not old.issuperset(keys):
            raise ChangeConflictError
        set.difference_update(target, keys)
        set.update(target, [rebuild(member) for member in added])
        # The function holds this very set, so one with the recorded order cannot replace it.
        return check in (None, _digest_of_order(target))
    entries = [(rebuild(key), rebuild(value), is_unrecorded(value)) for key, value in added]
    return _apply_entries(before, check, keys, entries, is_late=is_late)


def _apply_entries(
    before: _Snapshot,
    check: Any,
    removed: list[Any],
    entries: list[tuple[Any, Any, bool]],
    *,
    is_late: bool,
) -> bool:
    """Do the work of `_apply_change` for the keys of a dict or the attributes of a data class.

    Each entry holds a key, its new value, and True if that value could not be recorded. With
    `is_late`, the object may only gain keys.
    """
    target, old = before.value, before.content
    base = built_in_base(type(target))
    if check != _digest_of_entries(old, [*removed, *(key for key, _, _ in entries)]):
        raise ChangeConflictError
    if is_late and any(key in old for key, _, _ in entries):
        raise ChangeConflictError
    # A step may keep a connection in its argument, and open it if it is missing. A stand-in would
    # break that, so an object that could not be recorded only replaces an outdated value.
    known = {key: new for key, new, is_lost in entries if not is_lost or old.get(key) is not None}
    for key in removed:
        (base.__delitem__ if base else delete_attribute)(target, key)
    if base is None:
        write_attributes(target, known)
    else:
        for key, value in known.items():
            base.__setitem__(target, key, value)
    return len(known) == len(entries)
