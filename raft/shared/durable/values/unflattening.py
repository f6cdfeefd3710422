"""Rebuilds a typed value from the data of `flattening`, and from an annotation."""

import operator
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime
from enum import Enum, Flag
from functools import reduce
from typing import Any

from raft.shared.durable.values.annotations import MISSING, Choice, Hint
from raft.shared.durable.values.data_objects import is_url_class
from raft.shared.durable.values.flattening import (
    IDENTITY_KEY,
    KIND,
    LEAF_READERS,
    enum_name,
    fields_of,
)
from raft.shared.durable.values.models import (
    CLASS_KEY,
    EXTRA_KEY,
    UNSET_KEY,
    MisfitError,
    Model,
    model_of,
)
from raft.shared.durable.values.sorted_sets import SortedSet, with_recorded_order

_CONTAINERS: dict[str, type] = {"tuple": tuple, "set": set, "frozenset": frozenset}


class Unflattener:
    """Rebuilds one value, or all arguments of one call."""

    def __init__(self, originals: Mapping[int, Any] | None = None) -> None:
        """With the `originals` of a `Flattener`, check that each object gets its own class back."""
        self._originals = originals or {}
        self._instances: dict[tuple[int, type], Any] = {}  # those that occur in several places
        self.first_deviation = ""
        """Describes the first value that was rebuilt exactly, but that its annotation excludes."""

    def rebuild(self, data: Any, hint: Hint, path: str) -> Any:
        """Return the value of `data`, or raise `MisfitError`, which calls it `path`."""
        kind = data.get(KIND) if type(data) is dict else None
        if kind == "object":
            return self._rebuild_object(data, hint, path)
        if kind in ("enum", "url"):
            return self._rebuild_named(data, hint, path)
        if type(data) is list:
            value = self._rebuild_items(data, list, hint, path)
        elif kind in _CONTAINERS:
            value = self._rebuild_items(data["value"], _CONTAINERS[kind], hint, path)
        elif type(data) is dict and kind in (None, "dict"):
            value = self._rebuild_dict(data["value"] if kind else data.items(), hint, path)
        else:
            value = data if kind is None else _rebuild_leaf(data, path)
        if not self.first_deviation and not any(_allows(each, value) for each in hint.choices):
            self.first_deviation = f"{path} was recorded as {type(value).__name__}, not as {hint}"
        return value

    def _rebuild_items(self, items: list[Any], cls: type, hint: Hint, path: str) -> Any:
        choices = _containers(hint, cls, lambda each: not issubclass(each, Mapping))
        common = _any_of(hint, [each.arguments[0] for each in choices if each.arguments])
        fixed = [each.arguments for each in choices if _is_fixed_tuple(each, len(items))]
        hints = [_any_of(hint, list(each)) for each in zip(*fixed, strict=True)]
        values = [
            self.rebuild(item, hints[at] if hints else common, f"{path}[{at}]")
            for at, item in enumerate(items)
        ]
        if cls is set:
            return SortedSet(values)
        return with_recorded_order(frozenset(values), values) if cls is frozenset else cls(values)

    def _rebuild_dict(self, pairs: Iterable[Any], hint: Hint, path: str) -> dict[Any, Any]:
        choices = _containers(hint, dict, lambda each: issubclass(each, Mapping))
        typed = [each for each in choices if hasattr(each.cls, "__required_keys__")]
        arguments = [each.arguments for each in choices if len(each.arguments) == 2]
        keys, values = (_any_of(hint, [each[at] for each in arguments]) for at in (0, 1))
        rebuilt = {}
        for flat_key, item in pairs:
            key = self.rebuild(flat_key, keys, f"a key of {path}")
            item_hint = _any_of(hint, [each.field_hint(key) for each in typed]) if typed else values
            rebuilt[key] = self.rebuild(item, item_hint, f"{path}[{key!r:.40}]")
        return rebuilt

    def _rebuild_object(self, node: dict[str, Any], hint: Hint, path: str) -> Any:
        models = {c: model for c in hint.choices if (model := model_of(c.cls)) is not None}
        self._check_class(node, list(models), hint, path)
        # A new value must be recognizable by its fields alone, so that its class can be renamed.
        if not self._originals:
            models = {
                c: m for c, m in models.items() if m.checksum == node.get(CLASS_KEY)
            } or models
        choice = _choose_model(node, models, path)
        names, model = fields_of(node), models[choice]
        # Newer code may have added the field, or the value may be of another class of a union.
        if unknown := [name for name in names if name not in model.defaults]:
            raise MisfitError(
                f"{path} was recorded with the field {unknown[0]!r}, which {choice.cls.__name__}"
                " lacks here. If the field is new, deploy the new code here too. If it is old, keep"
                " it until the old runs have ended"
            )
        fields = {
            name: self.rebuild(node[name], choice.field_hint(name), f"{path}.{name}")
            for name in names
        }
        for key in node.keys() & {UNSET_KEY, EXTRA_KEY}:
            fields[key] = self.rebuild(node[key], Hint(), f"{path}.model_extra")
        instance = model.build(fields, path)
        if IDENTITY_KEY in node:
            return self._instances.setdefault((node[IDENTITY_KEY], choice.cls), instance)
        return instance

    def _rebuild_named(self, node: dict[str, Any], hint: Hint, path: str) -> Any:
        """Rebuild a member of an enum, or a URL."""
        is_url, text = node[KIND] == "url", node["value"]
        choices = [
            c for c in hint.choices if (is_url_class(c.cls) if is_url else issubclass(c.cls, Enum))
        ]
        self._check_class(node, choices, hint, path)
        found = {each.cls: find_named(each.cls, text) for each in choices}
        found = {cls: value for cls, value in found.items() if value is not MISSING}
        if len(found) > 1:
            names = " and ".join(cls.__name__ for cls in found)
            raise MisfitError(f"{path} fits both {names}. Annotate it with only one of them")
        value = next(iter(found.values()), MISSING)
        if value is MISSING or self._originals.get(id(node), value) != value:
            raise MisfitError(f"{path} is recorded as {text!r:.100}, which {hint} does not have")
        return value

    def _check_class(self, node: object, choices: list[Choice], hint: Hint, path: str) -> None:
        """Raise unless the annotation offers a class for the node, and the original's if known."""
        original = self._originals.get(id(node), MISSING)
        if any(original is MISSING or each.cls is type(original) for each in choices):
            return
        name = "its class" if original is MISSING else type(original).__name__
        subject = f"{path} is an instance of {'a class' if original is MISSING else name}"
        if problem := next((each.problem for each in hint.choices if each.problem), ""):
            raise MisfitError(
                f"{subject}, but its annotation cannot be evaluated ({problem}). Define or import"
                " the class at the top level of the module, outside `if TYPE_CHECKING`"
            )
        if hint.annotation is MISSING:
            raise MisfitError(f"{subject}, but has no annotation. Annotate it with {name}")
        if original is MISSING:
            raise MisfitError(
                f"{subject}, but is annotated as {hint}. Keep its class in the annotation until the"
                " old runs have ended"
            )
        raise MisfitError(
            f"{subject}, but is annotated as {hint}. Annotate it with {name} itself, or with a"
            " union that includes it"
        )


def _rebuild_leaf(node: dict[str, Any], path: str) -> Any:
    try:
        return LEAF_READERS[node[KIND]](**{k: v for k, v in node.items() if k != KIND})
    except (LookupError, ValueError, TypeError) as error:  # a newer kind, or an unknown time zone
        raise MisfitError(f"{path} cannot be read by this process: {error!r}") from None


def find_named(cls: Any, text: str) -> Any:
    """Return the member of an enum, or the URL, that is recorded as `text`, or else `MISSING`."""
    try:
        if issubclass(cls, Flag):
            return reduce(operator.or_, (cls[each] for each in text.split("|") if each), cls(0))
        return cls[text] if issubclass(cls, Enum) else cls(text)
    except KeyError, ValueError:
        return MISSING


def _allows(choice: Choice, value: object) -> bool:
    if hasattr(choice.cls, "__required_keys__"):  # a `TypedDict`
        return type(value) is dict
    if choice.cls is date and isinstance(value, datetime):  # a subclass, but equal to no date
        return False
    try:
        return isinstance(value, choice.cls) or (choice.cls is float and type(value) is int)
    except TypeError:  # a protocol
        return True


def _containers(hint: Hint, cls: type, is_similar: Callable[[type], bool]) -> list[Choice]:
    """Return the choices that describe a container's items, preferring those of its own class."""
    choices = [c for c in hint.choices if issubclass(c.cls, Iterable) and is_similar(c.cls)]
    return [each for each in choices if each.cls is cls] or choices


def _is_fixed_tuple(choice: Choice, length: int) -> bool:
    hints = choice.arguments
    return choice.cls is tuple and 0 < len(hints) == length and hints[-1].annotation is not ...


def _any_of(container: Hint, hints: list[Hint]) -> Hint:
    """Return the union of the hints that an annotation gives for the items of a container."""
    if len(hints) == 1:
        return hints[0]
    union = Hint(" | ".join(map(str, hints)) or MISSING)
    problems = [each for each in container.choices if each.problem]
    union.choices = [choice for each in hints for choice in each.choices] or problems
    union.choices = union.choices or Hint().choices
    return union


def _choose_model(node: dict[str, Any], models: dict[Choice, Model], path: str) -> Choice:
    """Return the class whose `Literal` fields allow the node, and whose fields are nearest."""
    names = set(fields_of(node))
    distances: dict[type, tuple[tuple[int, int], Choice]] = {}
    for choice, model in models.items():
        known = model.defaults.keys()
        wrong = [name for name in names & known if _excludes(choice.field_hint(name), node[name])]
        if not wrong:
            distances.setdefault(choice.cls, ((len(names - known), len(known - names)), choice))
    if not distances:
        raise MisfitError(f"{path}.{min(wrong)} has a value that its Literal does not allow")
    least = min(distance for distance, _ in distances.values())
    best = [choice for distance, choice in distances.values() if distance == least]
    if len(best) > 1:
        first, second = (each.cls.__name__ for each in best[:2])
        raise MisfitError(
            f"{path} fits both {first} and {second}. Give each a field that tells them apart, as"
            f' in kind: Literal["{first.lower()}"] = "{first.lower()}"'
        )
    return best[0]


def _excludes(hint: Hint, data: Any) -> bool:
    """Return True if the hint is a `Literal`, and the flattened value is none of its values."""
    if not all(each.literals for each in hint.choices):
        return False
    for literal in (each.literals[0] for each in hint.choices):
        forms: list[object] = [literal]
        if isinstance(literal, Enum):
            forms = [literal.value, {KIND: "enum", "value": enum_name(literal)}]
        if data in forms:
            return False
    return True
