"""Compares a caller's classes with those of another release, by declared names and types alone.

A *gap* is something that a call needs, and that release lacks. `admission.py` holds such calls.

- A call that passes and returns nothing that has changed is sent.
- New fields and parameters that all have their default values are left out. A call with an
  `operation_id` waits instead, because a retry must send the same bytes.
- A call waits if an argument has a new class, enum member or type, or a renamed field. So does one
  that passes or returns a class that has changed along with a new migration.
- If a result lacks a new field of a class that the state stores, the field gets its default, unless
  a migration is pending. If it lacks a new field of another class, or has an unrelated type, the
  call waits.
- If the release has stored fields that the caller lacks, the caller is probably behind. A call that
  would wait then raises `NotAppliedError` at once.
- If the release has a migration that the caller lacks, or the node has no release name, every call
  is sent, and the node may refuse it with `TypeError`.

A call that waits adds nothing to the log, and does not use up its operation id.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import MISSING
from enum import Enum
from typing import Any

from raft.state.methods import Operation
from raft.state.reader import MALFORMED, ResultReader, Surprise, from_line
from raft.state.schema import SENTINEL, Schema, default_of
from raft.state.shapes import Shape, find_misfits, have_overlap, names_in, rename_classes
from raft.state.writer import KEEP_SURROGATES, ArgumentWriter, to_json


class GapError(Exception):
    """A call cannot be sent yet. The text names what the other release lacks."""


def describe_release(
    schema: Schema, operations: Mapping[str, Operation], migrations: Iterable[str]
) -> str:
    """Return what this code declares, as JSON. Later versions may add keys, but must keep these."""
    classes: dict[str, object] = {}
    for name, kind in schema.classes.items():
        members: dict[str, Shape] = {i: [] for i in getattr(kind, "__members__", ())}
        required = [i for i, value in _defaults(schema, kind).items() if value is MISSING]
        classes[name] = {"shapes": schema.shapes.get(kind, members), "required": required}
    if schema.sentinels:
        classes[SENTINEL] = {"shapes": {name: [] for name in schema.sentinels}, "required": []}
    description = {
        "root": schema.root.__name__,
        "classes": classes,
        "methods": {name: each.describe() for name, each in operations.items()},
        "renamed": dict(schema.renamed),
        "migrations": list(migrations),
    }
    return json.dumps(description, sort_keys=True)


def _defaults(schema: Schema, kind: type) -> dict[str, Any]:
    return {name: default_of(each) for name, each in schema.fields.get(kind, {}).items()}


class OtherRelease:
    """A release that may be older or newer than the caller. Immutable, so threads can share it."""

    def __init__(self, schema: Schema, own_description: str, description: str) -> None:
        own, theirs = json.loads(own_description), json.loads(description)
        self.schema, self.classes, self.renamed = schema, theirs["classes"], theirs["renamed"]
        self._methods, self._own_methods = theirs["methods"], own["methods"]
        reverted = {new: old for old, new in self.renamed.items() if old in schema.classes}
        self.own_names = reverted | dict(schema.renamed)  # of their classes
        self._stored = self._classes_in([[own["root"]]], ignored="object")
        self.refuses_discarded_fields = bool(theirs["migrations"])
        pending = [i for i in own["migrations"] if i not in theirs["migrations"]]

        self.shapes: dict[type, dict[str | None, Shape]] = {}  # theirs, under the caller's names
        self.migrating: dict[type, str] = {}  # the gap of each class that a migration may convert
        for name, declared in self.classes.items():
            own_name = own["root"] if name == theirs["root"] else self.own_names.get(name) or name
            if kind := schema.classes.get(own_name):
                shapes = rename_classes(declared["shapes"], self.own_names)
                self.shapes[kind] = {schema.current_name(kind, i): shapes[i] for i in shapes}
                if pending and self.shapes[kind] != own["classes"][own_name]["shapes"]:
                    self.migrating[kind] = f"the migration {pending[-1]}"

        # The caller's code can never take over from a release with more migrations.
        self._is_newer = not set(theirs["migrations"]) <= set(own["migrations"])
        is_related = own["root"] == theirs["root"] or own["methods"].keys() & self._methods.keys()
        self.may_be_older = bool(is_related) and not self._is_newer
        # Nor can it usually take over fields that it neither has nor discards.
        self.seems_newer = not pending and any(
            self.shapes.get(kind, {}).keys() - {None, *schema.fields[kind]}
            for kind in self._stored & schema.fields.keys()
        )

    def fit(self, operation: Operation, request: bytes, *, may_shorten: bool) -> bytes:
        """Return a request without the defaults that this release lacks, or raise `GapError`."""
        own, theirs = operation.describe(), self._methods.get(operation.name)
        if theirs and (gaps := list(self._find_gaps_in_result(own["result"], theirs["result"]))):
            raise GapError(min(gaps))
        return self.fit_arguments(operation, request, may_shorten=may_shorten)

    def fit_arguments(self, operation: Operation, request: bytes, *, may_shorten: bool) -> bytes:
        """Like `fit`, but ignore the result."""
        own, theirs = operation.describe(), self._methods.get(operation.name)
        if theirs is None or theirs["role"] != own["role"]:
            raise GapError(f"the {operation.role} {operation.name}")
        head, _, marked = request.partition(b" ")
        body = marked.removeprefix(operation.mark)
        reader, writer = ResultReader(self.schema), _FittingWriter(self, may_shorten)
        try:
            arguments = {name: reader.value(tree) for name, tree in from_line(body).items()}
            reader.finish(arguments, "arguments")
        except (ValueError, *MALFORMED):
            return request  # this code has not encoded it, so the node must judge it
        trees = writer.fit(operation.name, arguments, own["shapes"], operation.defaults, theirs)
        shortened = head + b" " + operation.mark + to_json(trees).encode("utf-8", KEEP_SURROGATES)
        return shortened if writer.has_omitted else request

    def declares_alike(self, surprise: Surprise) -> bool:
        """Return True if a surprise is no effect of a change, but of an inexact annotation."""
        own, theirs = self._declarations(surprise)
        return own == theirs

    def would_be_misread(self, surprise: Surprise) -> bool:
        """Return True if a changed declaration is more than a wider type or a dropped field."""
        own, theirs = self._declarations(surprise)
        is_unrelated = theirs is not None and not have_overlap(own, theirs, self.schema.classes)
        return self._is_newer or is_unrelated

    def _declarations(self, surprise: Surprise) -> tuple[Shape, Shape | None]:
        """Return the caller's shape of a field or result, and this release's if it has one."""
        owner, name, _ = surprise
        if owner is not None:
            return self.schema.shapes[owner][name], self.shapes.get(owner, {}).get(name)
        theirs = self._methods.get(name, {}).get("result")
        return self._own_methods[name]["result"], rename_classes(theirs, self.own_names)

    def their_name(self, kind: type, name: str) -> str | None:
        """Return the name as which this release reads a field or member, or None if it drops it."""
        owners = (self.renamed.get(base.__name__) or base.__name__ for base in kind.__mro__)
        keys = (f"{owner}.{name}" for owner in owners)
        return next((self.renamed[key] for key in keys if key in self.renamed), name)

    def _find_gaps_in_result(self, own: Shape, theirs: Shape) -> Iterator[str]:
        schema = self.schema
        if not have_overlap(own, rename_classes(theirs, self.own_names), schema.classes):
            yield "the type of its result"
        for kind in self._classes_in(own) & self.shapes.keys():
            if kind in self.migrating:
                yield self.migrating[kind]
                continue
            known = self.shapes[kind]
            for name, shape in schema.shapes.get(kind, {}).items():
                if name in known:
                    if not have_overlap(shape, known[name], schema.classes):
                        yield f"the type of {kind.__name__}.{name}"
                elif self.their_name(kind, name) == name and not self._gets_default(kind, name):
                    yield f"{kind.__name__}.{name}"

    def _gets_default(self, kind: type, name: str) -> bool:
        """Return True if a new field will have its default after the switch.

        That holds only for stored records. A method may compute the new field of any other result.
        """
        fields = self.schema.fields[kind]
        may_be_renamed = bool(self.shapes[kind].keys() - {None, *fields})
        has_default = default_of(fields[name]) is not MISSING
        return kind in self._stored and has_default and not may_be_renamed

    def _classes_in(self, shape: Shape, ignored: str = "") -> set[type]:
        """Return the caller's classes that a value of this shape may include."""
        schema, found, shapes = self.schema, set[type](), [shape]
        while shapes:
            names = set(names_in(shapes.pop())) - {ignored}
            for kind in set(schema.classes.values()) - found:
                bases = (kind, object) if issubclass(kind, Enum) else kind.__mro__
                if kind is schema.root:
                    bases = (kind,)  # or any new field would hold every method without annotations
                if names.intersection(base.__name__ for base in bases):
                    found.add(kind)
                    shapes += schema.shapes.get(kind, {}).values()
        return found


class _FittingWriter(ArgumentWriter):
    """Re-encodes the arguments, because omitting a container renumbers each later `ref`."""

    def __init__(self, release: OtherRelease, may_shorten: bool) -> None:
        super().__init__(release.schema)
        self._release, self._may_shorten = release, may_shorten
        self.has_omitted = False

    def tree(self, value: Any, depth: int = 0) -> Any:
        if isinstance(value, Enum):
            kind = type(value)
            if self._release.their_name(kind, value._name_) not in self._declared(kind)["shapes"]:
                raise GapError(f"{kind.__name__}.{value._name_}")
        elif type(value) is sentinel:
            declared = self._release.classes.get(SENTINEL, {"shapes": {}})
            if value.__name__ not in declared["shapes"]:
                raise GapError(f"the sentinel {value.__name__}")
        return super().tree(value, depth)

    def _declared(self, kind: type) -> Any:
        release = self._release
        name = release.renamed.get(kind.__name__) or kind.__name__
        if kind in release.migrating or name not in release.classes:
            raise GapError(release.migrating.get(kind, f"the class {name}"))
        return release.classes[name]

    def _fields(self, record: object, depth: int) -> dict[str, Any]:
        kind, schema = type(record), self._schema
        values = schema.field_values(record) | schema.newer_fields.of(record)
        # A renamed field is not new, and may have another default under its old name.
        known = self._release.shapes.get(kind, {})
        defaults = {i: each for i, each in _defaults(schema, kind).items() if i not in known}
        return self.fit(kind, values, schema.shapes[kind], defaults, self._declared(kind))

    def fit(
        self,
        owner: type | str,
        values: dict[str, Any],
        shapes: dict[str, Shape],
        defaults: dict[str, Any],
        theirs: dict[str, Any],
    ) -> dict[str, Any]:
        """Return the trees of a class's fields, or of the arguments of the method `owner`."""
        title = owner if isinstance(owner, str) else owner.__name__
        trees, missing = {}, set(theirs["required"])
        for name, value in values.items():
            their_name = name if isinstance(owner, str) else self._release.their_name(owner, name)
            if their_name in theirs["shapes"]:
                shape = rename_classes(theirs["shapes"][their_name], self._release.own_names)
                if find_misfits(value, shape) - find_misfits(value, shapes.get(name, shape)):
                    raise GapError(f"the type of {title}.{name}")
            elif their_name is not None:
                if not self._may_omit(value, defaults.get(name, MISSING)):
                    raise GapError(f"{title}.{name}")
                self.has_omitted = True
                continue
            elif self._release.refuses_discarded_fields:
                raise GapError(f"{title}.{name}")
            trees[name] = self.tree(value)
            missing.discard(their_name)
        if missing:
            raise GapError(f"a default for {title}.{min(missing)}")
        return trees

    def _may_omit(self, value: object, default: object) -> bool:
        if not self._may_shorten or type(value) is not type(default):
            return False
        # Compare them as stored, because Decimal("1.0") == Decimal("1").
        one, other = (to_json(ArgumentWriter(self._schema).tree(i)) for i in (value, default))
        return one == other
