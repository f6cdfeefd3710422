"""The steps and exceptions that generated programs use.

Every step appends to `effects`, so that two executions of a program can be compared. This module
does not import `raft`, because it also serves plain Python. The runs in tests/released refer
to its steps and classes by name, so do not rename them.
"""

import asyncio
import dataclasses
import enum
import json
import subprocess
import sys
import types
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from typing import Any, Literal, NamedTuple
from zoneinfo import ZoneInfo

import pydantic

TRIES = 3  # of each step


class Effect(NamedTuple):
    action: tuple[Any, ...]
    key: object  # the step key


effects: list[Effect] = []
api: dict[str, Any] = {}  # `step`, `step_key` and so on, from `raft.shared` or from `plain.py`


def load(path: str, source: str, names: dict[str, Any]) -> Callable[..., Any]:
    """Return the function `main` of a program that sees this module and `names` as its globals."""
    api.update(names)
    namespace = globals() | names | {"__name__": "program", "__file__": path}
    exec(compile(source, path, "exec"), namespace)
    return namespace["main"]


def arguments() -> tuple[Any, ...]:
    """Return the arguments of `main`."""
    return {"cents": 1000, "lines": [[]]}, {"p", "q", "r", "s"}


# ---- exceptions ----


class Reason(enum.Enum):
    FRAUD = 1


class Response:
    """An object that cannot be recorded, like the response of an HTTP client."""

    status = 402

    def __repr__(self) -> str:
        return "<Response 402>"


class AppError(Exception):
    def __init__(self, *args: object, **attributes: object) -> None:
        super().__init__(*args)
        vars(self).update(attributes)


class EnumError(AppError): ...


class HTTPError(AppError): ...


class LoggedError(AppError): ...


class DetailedError(AppError): ...


class LongError(AppError): ...


class ChainedError(AppError): ...


class NotedError(AppError): ...


class PluginError(AppError): ...


class WrappedError(AppError): ...


class CleanupError(AppError): ...


class DeclinedError(Exception):
    """Its constructor does not accept its own `args`."""

    def __init__(self, code: int, *, bank: str) -> None:
        super().__init__(f"declined with {code}")
        self.code, self.bank = code, bank

    def __str__(self) -> str:
        return f"{self.bank} says {self.code}"


@dataclasses.dataclass
class QuotaError(Exception):
    used: int
    limit: int


class SlotsError(Exception):
    __slots__ = ("code",)

    def __init__(self, code: int) -> None:
        self.code = code


# A class that is made at run time, as boto3 does. It cannot be imported by its name.
service = types.SimpleNamespace(NoSuchKey=type("NoSuchKey", (Exception,), {"__module__": "sdk"}))
PLUGIN = "oracle_plugin"  # a module that only a step imports


def import_plugin() -> Any:
    module = sys.modules.setdefault(PLUGIN, types.ModuleType(PLUGIN))
    if not hasattr(module, "GoneError"):
        module.GoneError = type("GoneError", (PluginError,), {"__module__": PLUGIN})
    return module


def _chained_error() -> Exception:
    error = ChainedError("lookup failed")
    error.__cause__ = KeyError("a")
    return error


def _noted_error() -> Exception:
    error = NotedError("bad row")
    error.add_note("in line 7")
    return error


class ErrorKind(NamedTuple):
    make: Callable[[], Exception]
    caught_as: str  # no class in this table derives from another one in it
    read: str  # the expression that a handler evaluates


ERRORS = {
    "plain": ErrorKind(lambda: ConnectionError("down"), "ConnectionError", "str(error)"),
    "key": ErrorKind(lambda: KeyError("k"), "KeyError", "[str(error), error.args == ('k',)]"),
    "file": ErrorKind(
        lambda: FileNotFoundError(2, "No such file", "a.txt"),
        "FileNotFoundError",
        "[error.errno, error.filename, str(error)]",
    ),
    "process": ErrorKind(
        lambda: subprocess.CalledProcessError(3, ["ls"], b"out"),
        "subprocess.CalledProcessError",
        "[error.returncode, error.cmd, error.stdout, str(error)]",
    ),
    "json": ErrorKind(
        lambda: json.JSONDecodeError("bad", "{x", 1),
        "json.JSONDecodeError",
        "[error.pos, error.msg, str(error)]",
    ),
    "unicode": ErrorKind(
        lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
        "UnicodeDecodeError",
        "[error.start, error.reason, str(error)]",
    ),
    "constructor": ErrorKind(
        lambda: DeclinedError(51, bank="B"), "DeclinedError", "[error.code, str(error)]"
    ),
    "dataclass": ErrorKind(lambda: QuotaError(7, 5), "QuotaError", "error.used - error.limit"),
    "slots": ErrorKind(lambda: SlotsError(4), "SlotsError", "error.code"),
    "enum": ErrorKind(
        lambda: EnumError(reason=Reason.FRAUD), "EnumError", "error.reason is Reason.FRAUD"
    ),
    "object": ErrorKind(
        lambda: HTTPError("402", response=Response()), "HTTPError", "error.response.status"
    ),
    "printed_object": ErrorKind(
        lambda: LoggedError("402", response=Response()), "LoggedError", "f'{error.response}'"
    ),
    "details": ErrorKind(
        lambda: DetailedError(fields={"a": [1, None]}, span=(1, 2)),
        "DetailedError",
        "[error.fields['a'], error.span == (1, 2), hasattr(error, 'other')]",
    ),
    "long_text": ErrorKind(lambda: LongError(body="x" * 5000), "LongError", "len(error.body)"),
    "group": ErrorKind(
        lambda: ExceptionGroup("some", [KeyError("a"), OSError("b")]),
        "ExceptionGroup",
        "[type(each).__name__ for each in error.exceptions]",
    ),
    "cause": ErrorKind(_chained_error, "ChainedError", "repr(error.__cause__)"),
    "notes": ErrorKind(_noted_error, "NotedError", "error.__notes__"),
    "not_imported": ErrorKind(
        lambda: import_plugin().GoneError("gone"), "PluginError", "error.args[0]"
    ),
    "made_class": ErrorKind(lambda: service.NoSuchKey("k"), "service.NoSuchKey", "error.args[0]"),
    "wrapped": ErrorKind(lambda: WrappedError("wrapped"), "WrappedError", "str(error)"),
}


def classify(error: BaseException) -> str:
    """Return an error's key in `ERRORS`, or the name of its class if it has none."""
    names = {each.__name__ for each in type(error).__mro__}
    keys = (key for key, kind in ERRORS.items() if kind.caught_as.rpartition(".")[2] in names)
    key = next(keys, type(error).__name__)
    # A client gets a run's last error only as the nearest class that it can rebuild by name.
    return "Exception" if key in ("group", "made_class") else key


# ---- steps; `label` identifies the statement, and `item` the iteration of the loops around it ----


def _perform(*action: object) -> int:
    """Record an effect, and return how often it has happened."""
    effects.append(Effect(action, api["step_key"]()))
    return sum(each.action == action for each in effects)


def act(label: int, item: str, ignored: object = None) -> str:
    _perform("act", label, item)
    return f"{label}{item}"


async def act_async(label: int, item: str) -> str:
    await asyncio.sleep(0)
    return act(label, item)


def act_nested(label: int, item: str) -> list[str]:
    return [api["step"](act, label, item + suffix) for suffix in "12"]


def act_in_child(label: int, item: str, is_broken: bool) -> str:
    _perform("child", label, item)
    if is_broken:
        raise ConnectionError("down")
    return f"{label}{item}"


def added(label: int, item: str) -> None:
    _perform("added", label, item)


def visit(label: int, item: str) -> str:
    _perform("visit", label, item)
    return item


def ping(ignored: object = None) -> int:
    return _perform("ping")


def show(label: int, value: object) -> None:
    _perform("show", label, repr(sorted(value) if isinstance(value, set) else value))


def decide(label: int, item: str) -> bool:
    _perform("decide", label, item)
    return (label + sum(item.encode())) % 3 > 0


def fetch(label: int, item: str, shape: Callable[[str], object] = list) -> Any:
    _perform("fetch", label, item)
    return shape("abcd"[: 2 + label % 3])


def nested_set(letters: str) -> dict[str, list[set[str]]]:
    return {"groups": [set(letters)]}


def deadline(label: int, item: str) -> float:
    _perform("deadline", label, item)
    return api["clock"]() + 60


def unrecordable(label: int, item: str) -> object:
    _perform("unrecordable", label, item)
    return object()


def fail(label: int, item: str, kind: str, times: int) -> str:
    if _perform("fail", label, item) <= times:
        raise CleanupError if kind == "cleanup" else ERRORS[kind].make()
    return f"{label}{item}"


@dataclasses.dataclass
class Cart:
    total: int = 0
    items: list[int] = dataclasses.field(default_factory=list)


def modify(label: int, item: str, target: Any, *, then_fail: bool = False) -> None:
    _perform("modify", label, item)
    match target:
        case dict():
            target["cents"] -= label
            target["lines"][0].append(label)
        case list():
            target.append(label)
        case set():
            target.add(str(label))
        case Cart():
            target.total += label
            target.items.append(label)
        case Invoice():
            target.lines.append(Line(item, label))
            target.reason = None
        case Card():
            target.cents = label
    if then_fail:
        raise CleanupError


# ---- typed values; making one twice from the same fields would change it ----


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    sku: str
    cents: int


class Discount(Line):
    __slots__ = ()


@dataclasses.dataclass(kw_only=True)
class Invoice:
    lines: list[Line]
    rates: tuple[Decimal, ...] = (Decimal("0.190"),)
    due: datetime = datetime(2026, 3, 29, tzinfo=ZoneInfo("Europe/Berlin"))
    reason: Reason | None = Reason.FRAUD

    def __post_init__(self) -> None:
        self.lines = [*self.lines, Line("postage", 490)]


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    holder: str = pydantic.Field(alias="name")
    cents: int = 0

    @pydantic.field_validator("holder")
    @classmethod
    def _add_title(cls, holder: str) -> str:
        return f"Dr {holder}"


class Voucher(Card):
    kind: Literal["voucher"] = "voucher"


def make_invoice(label: int, item: str, failures: int = 0) -> Invoice:
    return Invoice(lines=[Line(fail(label, item, "plain", failures), label)])


async def make_payments(label: int, item: str) -> dict[str, Card | Voucher]:
    return {item: Card(name=act(label, item)), "rest": Voucher(name=item)}


def make_lines(label: int, item: str) -> frozenset[Line]:
    return frozenset(Line(sku, label) for sku in fetch(label, item))


def find_line(label: int, item: str) -> Line | None:
    return Line(item, label) if decide(label, item) else None


def make_subclass(label: int, item: str) -> Line:
    return Discount(act(label, item), label)


# ---- children ----


def bill(label: int, item: str, invoice: Invoice) -> tuple[Invoice, Card]:
    invoice.lines.pop()
    name = api["step"](act_in_child, label, f"{item} {invoice}", False)
    api["sleep"](1)
    return invoice, Card(name=name)


def act_in_turn(key: int, item: str, failures: int) -> int:
    """Record an effect with its position among those of its key, and return that position."""
    earlier = [each.action for each in effects if each.action[:3] == ("child", "turn", key)]
    _perform("child", "turn", key, item, failures, len(earlier))
    if sum(action[3:5] == (item, failures) for action in earlier) < failures:
        raise ConnectionError("down")
    return len(earlier)


def queued(key: int, item: str, failures: int = 0) -> list[object]:
    first = api["step"](act_in_turn, key, item, failures)
    api["sleep"](60)
    return [item, first, api["step"](act_in_turn, key, item, 0)]
