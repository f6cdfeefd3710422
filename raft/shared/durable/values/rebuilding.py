"""Rebuilds errors and other objects from the descriptions that `describing` has recorded.

The log may come from an untrusted backup. So nothing is imported or unpickled: classes are looked
up among those that exist already, and their constructors do not run, except for Pydantic's URLs.
"""

import operator
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import partial, reduce
from pathlib import Path, PurePath
from types import BuiltinFunctionType, SimpleNamespace
from typing import Any, NamedTuple, NoReturn
from zoneinfo import ZoneInfo

from raft.encoding.values import load_value
from raft.logs import get_logger
from raft.shared.durable.replay import frames
from raft.shared.durable.results import StepError
from raft.shared.durable.values.annotations import MISSING
from raft.shared.durable.values.data_objects import (
    BUILT_IN_BASES,
    field_names,
    is_data_class,
    is_url_class,
    slots_of,
    write_attributes,
)
from raft.shared.durable.values.describing import (
    MAX_MESSAGE_CHARS,
    PYDANTIC_ERROR,
    class_members,
    field_types,
    is_unrecorded,
    safe_text,
)
from raft.shared.durable.values.models import model_of
from raft.shared.durable.values.sorted_sets import with_recorded_order
from raft.shared.durable.values.stand_ins import KnownFacts, make_stand_in

_log = get_logger(__name__)

VerdictHook = Callable[[StepError], object]
"""Called with a `StepError` just before it is raised, so that catching it cannot save the run."""

_SUBSTITUTE_MARKER = "_substitutes_recorded_class"  # an attribute of the classes that we create
# How many of the newest, and of the oldest, classes with one name a search returns. Without this
# limit, overlapping replays would keep all of them alive.
_MAX_NAMESAKES = 16


class _RecordedClass(NamedTuple):
    """A row of a record's class table."""

    module: str
    qualname: str
    name: str
    constants: dict[str, Any]
    other_members: list[str]
    field_types: Mapping[str, list[str]] = {}

    def look_up(self) -> type | None:
        """Return the class if its module is imported and has it under its name."""
        found: Any = sys.modules.get(self.module)
        for part in self.qualname.split("."):  # avoid `getattr`, which could trigger a lazy import
            found = getattr(found, "__dict__", {}).get(part)
        return found if isinstance(found, type) else None

    def search(self, base: type) -> list[type]:
        """Return the subclasses of `base` with this name, newest first.

        This finds classes that were made at run time, and those of a script that one worker runs as
        `__main__` and another imports.
        """
        found = [
            cls
            for cls in dict.fromkeys(_all_subclasses(base))
            if (cls.__qualname__, cls.__name__) == (self.qualname, self.name)
            and (cls.__module__ == self.module or "__main__" in (cls.__module__, self.module))
            and _SUBSTITUTE_MARKER not in vars(cls)
        ][::-1]
        if len(found) > 1 and "<locals>" in self.qualname:
            found = frames.defined_in_this_execution(found) or found
        found = [cls for cls in found if class_members(cls)[0] == self.constants] or found
        del found[_MAX_NAMESAKES:-_MAX_NAMESAKES]
        return found


class ClassSearch(NamedTuple):
    """The search for an error's class that its module does not have under its name."""

    recorded: _RecordedClass
    base: type
    found: list[type]

    def has_new_result(self) -> bool:
        """Return True if such a class has been created since, as boto3 does in `except`."""
        return any(cls not in self.found for cls in self.recorded.search(self.base))


def _all_subclasses(base: type) -> Iterator[type]:
    subclasses: list[type] = type.__subclasses__(base)
    for cls in subclasses:
        yield cls
        yield from _all_subclasses(cls)


class _Unreadable:
    """A method or property of a class that is not imported. Reading it stops the run."""

    def __init__(self, refuse: Callable[[], NoReturn]) -> None:
        self._refuse = refuse

    def __get__(self, instance: object, _owner: type | None = None) -> Any:
        return self if instance is None else self._refuse()


class Rebuilder:
    """Rebuilds the values of one record."""

    def __init__(self, packed: bytes, advice: str) -> None:
        """Decode the result of `Describer.pack`. `advice` ends the message of each `StepError`."""
        class_table, self.descriptions = load_value(packed)
        self._class_table = [_RecordedClass(*row) for row in class_table]
        self._advice = advice
        # Set this after rebuilding, which itself tries out `str` on objects with stand-ins.
        self.on_verdict: VerdictHook | None = None
        self.objects: dict[int | bytes, Any] = {}  # by their numbers or addresses
        self.searches: list[ClassSearch] = []

    def rebuild(self, description: Any) -> Any:
        """Return the described value, with stand-ins for the parts that were not recorded."""
        match description:
            case ["same", key]:
                return self.objects[key]
            case ["object", number, classes, base_name, items, attributes]:
                return self._rebuild_object(number, classes, base_name, items, attributes)
            case ["error", number, classes, details]:
                return self._rebuild_error(number, classes, details)
            case ["enum", classes, value, fallback]:
                return self._rebuild_enum(classes, self.rebuild(value), fallback)
            case ["url", classes, text]:
                cls = self._find_class(classes)
                return cls(text) if cls and is_url_class(cls) else self.make_stand_in(classes)
            case ["class", classes]:
                return self._find_class(classes) or self.make_stand_in(classes)
            case ["unrecorded", classes, *facts]:
                return self.make_stand_in(classes, KnownFacts(*facts))
            case [*parts]:
                return _rebuild_simple_value(parts)
        return description

    def _refuse(self, class_name: str, use: str) -> NoReturn:
        error = StepError(
            f"a replay cannot use {class_name}.{use}, which could not be recorded. {self._advice}"
        )
        if self.on_verdict is not None:
            self.on_verdict(error)
        raise error

    # ---- classes ----

    def _recorded(self, classes: list[int]) -> list[_RecordedClass]:
        return [self._class_table[number] for number in classes]

    def _nearest_imported(self, classes: list[int]) -> type:
        return next((cls for each in self._recorded(classes) if (cls := each.look_up())), object)

    def _find_class(self, classes: list[int]) -> type | None:
        recorded = self._class_table[classes[0]]
        if (cls := recorded.look_up()) is not None:
            return cls
        return next(iter(recorded.search(self._nearest_imported(classes))), None)

    def make_stand_in(self, classes: list[int], facts: KnownFacts | None = None) -> Any:
        """Return a stand-in for an object of a class in the class table, if `classes` has one."""
        name = self._class_table[classes[0]].name if classes else "object"
        facts = facts or KnownFacts(f"<{name}>", f"<{name}>", None, {}, None)
        cls = (self._find_class(classes) if classes else None) or self._nearest_imported(classes)
        return make_stand_in(name, cls, facts, partial(self._refuse, name))

    # ---- values ----

    def _rebuild_enum(self, classes: list[int], value: Any, fallback: Any) -> Any:
        cls = self._find_class(classes)
        if cls is not None and issubclass(cls, Enum):
            name = KnownFacts(*fallback[2:]).attributes.get("name")
            if (member := _find_member(cls, name, value)) is not None:
                return member
            _warn_of_changed_class(cls)
        is_plain = any(each.look_up() in (str, int) for each in self._recorded(classes))
        return value if is_plain else self.rebuild(fallback)

    def _rebuild_object(
        self,
        number: int,
        classes: list[int],
        base_name: str | None,
        items: list[Any],
        attributes: dict[str, Any],
    ) -> Any:
        base = BUILT_IN_BASES[base_name] if base_name else None
        cls: Any = self._find_class(classes) if classes else base
        if classes and cls and not _has_fields(cls, self._class_table[classes[0]].other_members):
            _warn_of_changed_class(cls)
            cls = base = None
        if base is None and cls and (is_data_class(cls) or issubclass(cls, (Mapping, Sequence))):
            allocator = SimpleNamespace if issubclass(cls, SimpleNamespace) else object
            instance = self.objects[number] = allocator.__new__(cls)
        elif base is None:
            cls, instance = None, self.objects.setdefault(number, self.make_stand_in(classes))
            for each in items:  # later descriptions may refer to them
                self.rebuild(each)
        else:
            try:
                instance = self._rebuild_content(number, base, cls or base, items)
            except TypeError:  # the class is written in C, and has a constructor of its own
                cls, instance = None, self._rebuild_content(number, base, base, items)
        # Rebuild the attributes in any case, because later descriptions may refer to them.
        values = {name: self.rebuild(each) for name, each in attributes.items()}
        if cls is None or not classes:
            return instance
        added = set(field_names(cls)) - values.keys()
        if added.intersection(values.get("__pydantic_extra__") or ()):  # its default would hide it
            _warn_of_changed_class(cls)
            instance = self.objects[number] = self.make_stand_in(classes)
        else:
            write_attributes(instance, _fit_to_class(cls, self._class_table[classes[0]], values))
        return instance

    def _rebuild_content(self, number: int, base: Any, cls: type, items: list[Any]) -> Any:
        """Return an instance of `cls` with the content of its built-in base."""
        is_mutable = base.__hash__ is None
        if is_mutable:  # register the container first, because it may contain itself
            instance = self.objects[number] = base.__new__(cls)
        content: Any = [self.rebuild(each) for each in items]
        if base in (str, bytes, int, float, bytearray):
            (content,) = content
        if not is_mutable:
            instance = self.objects[number] = base.__new__(cls, content)
        elif issubclass(base, dict):
            for key, value in zip(content[::2], content[1::2], strict=True):
                base.__setitem__(instance, key, value)
        else:
            base.__init__(instance, content)
        if cls in (set, frozenset):
            instance = self.objects[number] = with_recorded_order(instance, content)
        return instance

    # ---- errors ----

    def _rebuild_error(self, number: int, classes: list[int], details: dict[str, Any]) -> Any:
        """Return an error that each `except` clause treats like the real one."""
        # Register a stand-in first, in case a member refers to its group.
        self.objects[number] = self.make_stand_in(classes[-1:])
        if "invalid" in details and (cls := self._find_class(classes)) is not None:
            error = self.objects[number] = self._rebuild_validation_error(cls, details)
        else:
            error = self._rebuild_ordinary_error(number, classes, details)
        for name in ("__cause__", "__context__"):
            if name in details and not is_unrecorded(details[name]):
                with suppress(TypeError):  # a stand-in for the group that is being rebuilt
                    setattr(error, name, self.rebuild(details[name]))
        BaseException.__setattr__(error, "__suppress_context__", details["__suppress_context__"])
        self._preserve_texts(error, details["texts"])
        return error

    def _rebuild_ordinary_error(
        self, number: int, classes: list[int], details: dict[str, Any]
    ) -> BaseException:
        cls, args = self._error_class(classes), []
        if "members" in details:
            args = [details["message"], [self.rebuild(each) for each in details["members"]]]
        for line in details.get("invalid", [[]])[0]:  # later descriptions may refer to these values
            for each in line.values():
                self.rebuild(each)
        error = _allocate_error(cls, args)
        if fixed := _unwritable_slots(error, details["attributes"]):
            # Plain class attributes hide the slots, so that the values can go into `__dict__`.
            error = _allocate_error(_substitute(cls, (cls,), dict.fromkeys(fixed)), args)
        self.objects[number] = error
        args = [self.rebuild(each) for each in details["args"]]
        BaseException.__dict__["args"].__set__(error, args)
        slots = slots_of(cls)
        for name, description in details["attributes"].items():
            value = self.rebuild(description)
            if name in fixed or name not in slots:
                vars(error)[name] = value
            elif value is not None or slots[name].__objclass__.__module__ != "builtins":
                slots[name].__set__(error, value)  # an OSError would print a filename of None
        return error

    def _error_class(self, classes: list[int]) -> Any:
        """Return the error's class, or else a substitute that derives from all that are found."""
        recorded, nearest = self._recorded(classes), self._nearest_imported(classes)
        if not issubclass(nearest, BaseException):
            nearest = Exception
        elif recorded[0].look_up() is nearest:
            return nearest
        self.searches.append(ClassSearch(recorded[0], nearest, recorded[0].search(nearest)))
        bases: list[type] = []
        members: dict[str, Any] = {}
        for each in recorded:
            found = [cls] if (cls := each.look_up()) else each.search(nearest)
            if each is recorded[0] and len(found) == 1 and issubclass(found[0], BaseException):
                return found[0]
            bases += [cls for cls in found if not any(issubclass(b, cls) for b in bases)]
            if not found:
                unreadable = {
                    name: _Unreadable(partial(self._refuse, each.name, name))
                    for name in each.other_members
                }
                members = {**unreadable, **each.constants, **members}
        for choice in (bases, bases[:1]):
            with suppress(Exception):  # the bases conflict, or one of them refuses subclasses
                if issubclass(cls := _substitute(recorded[0], tuple(choice), members), nearest):
                    return cls
        return _substitute(recorded[0], (nearest,), members)

    def _rebuild_validation_error(self, cls: Any, details: dict[str, Any]) -> BaseException:
        """Rebuild pydantic's error, which only its own factory can create."""
        descriptions, hides_input = details["invalid"]
        lines = [{key: self.rebuild(each) for key, each in line.items()} for line in descriptions]
        attributes = {name: self.rebuild(each) for name, each in details["attributes"].items()}
        make = partial(cls.from_exception_data, attributes.pop("title"), hide_input=hides_input)
        input_type = "python"
        for line in lines:
            message = line.pop("msg")
            for input_type in dict.fromkeys((input_type, "json", "python")):  # noqa: B020
                with suppress(KeyError, TypeError):  # not one of pydantic's own error types
                    if make([line], input_type).errors()[0]["msg"] == message:
                        break
            else:
                custom_error = sys.modules[PYDANTIC_ERROR[0]].PydanticCustomError
                line["type"] = custom_error(line["type"], message, line.get("ctx"))
        error: BaseException = make(lines, input_type)
        vars(error).update(attributes)
        return error

    def _preserve_texts(self, error: BaseException, texts: list[str]) -> None:
        """Make `str` and `repr` return the recorded texts, even if they read a lost attribute."""
        converters: dict[str, Callable[[Any], str]] = {"__str__": str, "__repr__": repr}
        methods = {
            name: lambda _, text=text: text
            for (name, convert), text in zip(converters.items(), texts, strict=True)
            if safe_text(convert, error, MAX_MESSAGE_CHARS) != text
        }
        if methods:
            with suppress(Exception):  # built-in errors cannot change their class
                substitute = _substitute(type(error), (type(error),), methods)
                object.__setattr__(error, "__class__", substitute)


def _find_member(cls: type[Enum], name: str | None, value: Any) -> Enum | None:
    """Return the member with a recorded name. Its value may differ, since `auto()` renumbers."""
    parts = (name or "").split("|")  # several for a combination of flags
    if all(part in cls.__members__ for part in parts):
        return reduce(operator.or_, [cls[part] for part in parts])
    with suppress(ValueError):  # new code has removed the member
        if (member := cls(value)).name == name or name is None or type(value) is not int:
            return member
    return None


def _has_fields(cls: type, recorded: list[str]) -> bool:
    """Return False if new code may have renamed a field, or has moved one of a named tuple.

    Also return False if it has added a field that has no constant default.
    """
    current = field_names(cls)
    if issubclass(cls, tuple):
        return not recorded or recorded == current
    if any(each is MISSING for each in _added_defaults(cls, recorded).values()):
        return False
    return set(recorded) <= set(current) or set(current) <= set(recorded)


def _added_defaults(cls: type, recorded: list[str]) -> dict[str, Any]:
    """Return the constant default, or `MISSING`, of each field that new code has added."""
    model = model_of(cls) if is_data_class(cls) else None
    defaults = model.defaults if model else {}
    return {name: each.constant() for name, each in defaults.items() if name not in recorded}


def warn_of_changed_types(cls: type, recorded: Mapping[str, list[str]]) -> None:
    """Warn of each field that does not allow all of its recorded `field_types`."""
    for name, types in field_types(cls).items():
        if types and not set(types).issuperset(recorded.get(name, ())):
            _log.warning(
                "a field has changed its type, but keeps the old value that a step has put into an"
                " argument or an error. Allow both types until old runs have ended"
                " class=%s field=%s",
                *(cls.__qualname__, name),
            )


def _fit_to_class(cls: type, recorded: _RecordedClass, values: dict[str, Any]) -> dict[str, Any]:
    """Return recorded attributes with the fields that `cls` has now."""
    warn_of_changed_types(cls, recorded.field_types)
    removed = set(recorded.other_members) - set(field_names(cls))
    kept = {name: each for name, each in values.items() if name not in removed}
    added = _added_defaults(cls, [*recorded.other_members, *kept])
    return kept | added


def _warn_of_changed_class(cls: type) -> None:
    _log.warning(
        "replay cannot rebuild an object that a step has put into an argument or an error, because"
        " its class has changed. Keep the old fields and members until old runs have ended"
        " class=%s",
        cls.__qualname__,
    )


def _substitute(like: type | _RecordedClass, bases: tuple[type, ...], members: Any) -> Any:
    """Create a class with the name of `like`."""
    module, qualname, name = (
        (like.__module__, like.__qualname__, like.__name__) if isinstance(like, type) else like[:3]
    )
    names = {"__module__": module, "__qualname__": qualname, _SUBSTITUTE_MARKER: True}
    return type(name, bases, {**members, **names})


def _allocate_error(cls: type[BaseException], args: list[Any]) -> BaseException:
    """Create an error without running a constructor that is written in Python."""
    for base in cls.__mro__:
        if type(allocate := vars(base).get("__new__")) is BuiltinFunctionType:
            with suppress(TypeError):  # another base determines the memory layout
                error: BaseException = allocate(cls, *args)
                return error
    raise TypeError(f"cannot create an instance of {cls.__name__}")


def _unwritable_slots(error: BaseException, attributes: dict[str, Any]) -> list[str]:
    """Return the recorded attributes that the C code of an error's class cannot hold."""
    names = []
    for name, slot in slots_of(type(error)).items():
        if name not in attributes:
            continue
        if isinstance(error, UnicodeError) and name == "object":  # its type is never checked
            expected = bytes if isinstance(error, UnicodeDecodeError) else str
            names += [name] * (type(attributes[name]) is not expected)
        elif slot.__objclass__.__module__ != "builtins":
            try:
                slot.__set__(error, None)
            except AttributeError, TypeError:
                names.append(name)
    return names


def _rebuild_simple_value(description: list[Any]) -> Any:
    match description:
        case ["plain", value]:
            return value
        case ["text", data]:
            return data.decode(errors="surrogatepass")
        case ["path", data, is_concrete]:
            return (Path if is_concrete else PurePath)(data.decode(errors="surrogatepass"))
        case ["timedelta", *parts]:
            return timedelta(*parts)
        case ["range", *parts]:
            return range(*parts)
        case ["date", text]:
            return date.fromisoformat(text)
        case ["time", text]:
            return time.fromisoformat(text)
        case ["decimal", text]:
            return Decimal(text)
        case ["datetime", text, None, name]:
            moment = datetime.fromisoformat(text)
            return moment.replace(tzinfo=timezone(moment.utcoffset() or timedelta(), name))
        case ["datetime", text, zone]:
            moment = datetime.fromisoformat(text)
            return moment.astimezone(ZoneInfo(zone)) if zone else moment
    raise ValueError(f"unknown description {description[:1]!r:.100}")
