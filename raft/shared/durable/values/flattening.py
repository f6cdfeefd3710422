"""Turns a typed value into plain data, without looking at annotations.

Whatever would not come back exactly from CBOR becomes a *node*: a dict whose key `$` gives its
kind, such as `{"$": "tuple", "value": [1, 2]}`. No node names a class of the application. Those of
the kinds `object`, `enum` and `url` get their class from an annotation, in `unflattening`. Nodes
are stored in the log, so the meaning of a kind must never change.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from pathlib import Path, PurePosixPath
from typing import Any
from zoneinfo import ZoneInfo

from raft.encoding.values import dump_request, load_value
from raft.errors import RaftError
from raft.shared.durable.results import MAX_PAYLOAD_BYTES, conversion_advice
from raft.shared.durable.values.data_objects import (
    SCALAR_TYPES,
    built_in_base,
    custom_zone_name,
    is_url_class,
)
from raft.shared.durable.values.models import CLASS_KEY, EXTRA_KEY, UNSET_KEY, MisfitError, model_of
from raft.shared.durable.values.sorted_sets import RecordedFrozenSet, RecordedSet, SortedSet

KIND = "$"
IDENTITY_KEY = "$same"  # a number that all nodes of one instance share, if it has several
_MAX_DEPTH = 100  # levels of nesting; also ends a cycle
_CBOR_MODULES = "builtins", "decimal", "fractions", "ipaddress", "uuid"  # cbor2 knows their types
_SET_KINDS: dict[type, str] = {
    **dict.fromkeys((set, SortedSet, RecordedSet), "set"),
    **dict.fromkeys((frozenset, RecordedFrozenSet), "frozenset"),
}


def _read_clock_time(
    cls: Any, value: str, zone: str | None = None, fold: int = 0, name: str = ""
) -> Any:
    parsed = cls.fromisoformat(value).replace(fold=fold)
    if name:
        return parsed.replace(tzinfo=timezone(parsed.utcoffset(), name))
    return parsed.replace(tzinfo=ZoneInfo(zone)) if zone else parsed


LEAF_READERS: dict[str, Callable[..., Any]] = {
    "datetime": lambda **node: _read_clock_time(datetime, **node),
    "time": lambda **node: _read_clock_time(time, **node),
    "timedelta": lambda value: timedelta(*value),
    "decimal": lambda value: Decimal(value),
    "path": lambda value: Path(value),
    "pure path": lambda value: PurePosixPath(value),
    "bytearray": lambda value: bytearray(value),
}
"""For each kind of node that needs no annotation, a function that takes the node's other keys."""


def enum_name(member: Enum) -> str:
    """Return what identifies a member. Its value would not, because `auto()` renumbers them."""
    return "|".join(str(each.name) for each in member) if isinstance(member, Flag) else member.name


class Flattener:
    """Flattens one value, or all arguments of one call."""

    def __init__(self, *, for_comparison: bool = False) -> None:
        """With `for_comparison`, equal values give equal data, of which only a digest is stored."""
        self._for_comparison = for_comparison
        self.originals: dict[int, Any] = {}
        """The object behind each node that needs an annotation, by the id of the node."""
        self._nodes: dict[int, list[dict[str, Any]]] = {}  # by the id of their instance
        self._count = 0

    def flatten(self, value: Any, path: str, depth: int = 0) -> Any:
        """Return `value` as plain data, or raise `MisfitError`, which calls it `path`."""
        self._count += 1
        if self._count > MAX_PAYLOAD_BYTES:  # each item takes at least one byte
            raise MisfitError(
                f"the size is above the limit of {MAX_PAYLOAD_BYTES:,} bytes. Store the data in a"
                " file or database, and pass a reference"
            )
        if (cls := type(value)) in SCALAR_TYPES:
            return value
        if depth > _MAX_DEPTH:
            raise MisfitError(
                f"{path:.60}... contains itself, or has more than {_MAX_DEPTH} levels. Refer to"
                " the outer object by an id"
            )
        if cls is dict:
            return self._flatten_dict(value, path, depth + 1)
        if cls in (list, tuple) or cls in _SET_KINDS:
            items = [self.flatten(x, f"{path}[{at}]", depth + 1) for at, x in enumerate(value)]
            if cls in _SET_KINDS:
                return {KIND: _SET_KINDS[cls], "value": sorted(items, key=_set_order)}
            return items if cls is list else {KIND: "tuple", "value": items}
        if (node := self._flatten_instance(value, path, depth + 1)) is None:
            return _flatten_leaf(value, path)
        self.originals[id(node)] = value
        if node[KIND] == "object":
            self._nodes.setdefault(id(value), []).append(node)
        return node

    def link_repeated_instances(self) -> None:
        """Mark the nodes of each instance that was flattened twice, so that it is rebuilt once."""
        repeated = (nodes for nodes in self._nodes.values() if len(nodes) > 1)
        for number, nodes in enumerate(repeated):
            for node in nodes:
                node[IDENTITY_KEY] = number

    def _flatten_dict(self, value: dict[Any, Any], path: str, depth: int) -> Any:
        items = [self.flatten(each, f"{path}[{key!r:.40}]", depth) for key, each in value.items()]
        if KIND not in value and all(type(key) is str for key in value):
            return dict(zip(value, items, strict=True))
        keys = [self.flatten(key, f"a key of {path}", depth) for key in value]
        pairs = [list(pair) for pair in zip(keys, items, strict=True)]
        if self._for_comparison:
            pairs.sort(key=lambda pair: _set_order(pair[0]))
        return {KIND: "dict", "value": pairs}

    def _flatten_instance(self, value: Any, path: str, depth: int) -> dict[str, Any] | None:
        cls: Any = type(value)
        if issubclass(cls, Enum):
            return {KIND: "enum", "value": enum_name(value)}
        if (model := model_of(cls)) is not None:
            fields = model.take_apart(value, path)
            items = (model.identifying_fields(fields) if self._for_comparison else fields).items()
            node = {KIND: "object", CLASS_KEY: model.checksum}
            return node | {k: self.flatten(v, f"{path}.{k}", depth) for k, v in items}
        return {KIND: "url", "value": str(value)} if is_url_class(cls) else None


def _set_order(item: Any) -> tuple[int, Any]:
    if type(item) in (int, float):
        return 0, item
    return 1, ascii(item)


def _flatten_leaf(value: Any, path: str) -> Any:
    cls = type(value)
    if cls.__module__ in ("datetime", "freezegun.api") and isinstance(value, (date, time)):
        return _flatten_clock_time(value, path) if isinstance(value, (datetime, time)) else value
    if cls is timedelta:
        return {KIND: "timedelta", "value": [value.days, value.seconds, value.microseconds]}
    if cls is Decimal:
        return {KIND: "decimal", "value": str(value)}
    if cls in (type(Path()), PurePosixPath):
        return {KIND: "pure path" if cls is PurePosixPath else "path", "value": str(value)}
    if cls is bytearray:
        return {KIND: "bytearray", "value": bytes(value)}
    with suppress(ValueError, RaftError):
        if cls.__module__ in _CBOR_MODULES and type(load_value(dump_request(value))) is cls:
            return value
    if hasattr(cls, "get_secret_value"):
        raise MisfitError(
            f"{path} is a secret, and everyone who can see the run could read it. Pass the name of"
            " the secret, and look it up inside the step"
        )
    base = dict if cls is frozendict else built_in_base(cls)
    base = {OrderedDict: dict, deque: list}.get(base, base)
    advice = conversion_advice(cls) or (
        f"Convert it with {base.__name__}(...)"
        if base is not None
        else "Use plain data, a dataclass or a Pydantic model, or the id of the object"
    )
    raise MisfitError(f"{path} has the type {cls.__name__}, which cannot be rebuilt. {advice}")


def _flatten_clock_time(value: datetime | time, path: str) -> dict[str, Any]:
    kind = "datetime" if isinstance(value, datetime) else "time"
    node: dict[str, Any] = {KIND: kind, "value": value.isoformat()}
    if isinstance(zone := value.tzinfo, ZoneInfo) and zone.key:
        node["zone"] = zone.key
    elif zone is not None and zone.utcoffset(None) is None:
        raise MisfitError(
            f"{path} has a time zone that cannot be rebuilt. Use zoneinfo.ZoneInfo or datetime.UTC"
        )
    elif name := custom_zone_name(value):
        node["name"] = name
    return node | {"fold": 1} if value.fold else node


def fields_of(node: dict[str, Any]) -> list[str]:
    """Return the names of the declared fields in a node of the kind `object`."""
    return [
        name for name in node if name not in (KIND, CLASS_KEY, IDENTITY_KEY, UNSET_KEY, EXTRA_KEY)
    ]


def without_nodes(data: Any) -> Any:
    """Return flattened data as it is shown to a reader that lacks the classes."""
    if type(data) is list:
        return [without_nodes(each) for each in data]
    if type(data) is not dict:
        return data
    match data.get(KIND):
        case None:
            return {key: without_nodes(each) for key, each in data.items()}
        case "object":
            fields = {name: without_nodes(data[name]) for name in fields_of(data)}
            return fields | without_nodes(data.get(EXTRA_KEY, {}))
        case "dict":
            pairs = without_nodes(data["value"])
            return {key if type(key) in SCALAR_TYPES else str(key): each for key, each in pairs}
        case "timedelta":
            return str(timedelta(*data["value"]))
    return without_nodes(data.get("value"))
