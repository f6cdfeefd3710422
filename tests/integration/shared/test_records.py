"""Test that a replay restores a step's error and changed arguments, and orders sets."""

import copy
import dataclasses
import enum
import errno
import json
import logging
import os
import pickle
import sqlite3
import ssl
import subprocess
import sys
import types
import urllib.error
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Annotated
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
import requests
from django.core.exceptions import ValidationError as DjangoValidationError
from django.utils.functional import lazystr
from django.utils.translation import lazy_number

from raft.encoding.values import dump_value, load_value
from raft.shared import StepError
from raft.shared.durable.replay.records import (
    add_mark,
    began_without_marks,
    pack_step_error,
    read_mark,
    unpack_record,
)
from raft.shared.durable.results import pack_error, pack_result, unpack_result
from raft.shared.durable.values.arguments import StepArguments

pytestmark = pytest.mark.slow

# Like the result of `ngettext_lazy`, but without the settings that a translation needs.
PLURAL = lazy_number(lambda number: "%(n)d %(unit)s" + "s" * (number > 1), str, number="n")


class Reason(enum.Enum):
    FRAUD = 1


class Color(enum.StrEnum):
    RED = "red"


class DeclinedError(Exception):
    def __init__(self, *, reason):
        super().__init__("declined")
        self.reason = reason


@dataclasses.dataclass
class Order:
    cents: int
    items: list = dataclasses.field(default_factory=list)
    token: str | None = dataclasses.field(default=None, repr=False)


@dataclasses.dataclass(slots=True, frozen=True)
class Item:
    name: str


class Address(pydantic.BaseModel):
    zip: int
    tags: list[str] = []

    @pydantic.field_validator("tags")
    @classmethod
    def check_tags(cls, tags):
        if "bad" in tags:
            raise ValueError("a bad tag")
        return tags


Point = namedtuple("Point", "x y")


def raised_by(function, *args, **named):
    with pytest.raises(Exception) as caught:  # noqa: PT011 - the callers check the class
        function(*args, **named)
    return caught.value


def replayed(error, verdicts=None):
    hook = None if verdicts is None else verdicts.append
    return raised_by(unpack_record, pack_step_error(error), on_verdict=hook)


def http_error():
    response = requests.Response()
    response.status_code, response._content = 404, b'{"code": "gone"}'
    headers = {"Authorization": "Bearer hunter2"}
    response.request = requests.Request("GET", "http://shop.invalid", headers=headers).prepare()
    return raised_by(response.raise_for_status)


# ---- marks ----


def test_a_mark_is_read_back_and_merged():
    for packed in (pack_result("", [1]), pack_error(KeyError("a"))):
        assert read_mark(packed) == {}
        assert read_mark(add_mark(add_mark(packed, {"a": 1}), {"b": b"2"})) == {"a": 1, "b": b"2"}


def test_a_marked_record_has_the_shape_that_0_1_0_decodes():
    result = add_mark(pack_result("", "paid"), {"a": 1})
    error = add_mark(pack_step_error(KeyError("a")), {"a": 1})

    assert load_value(result)[:2] == [0, "paid"]
    assert load_value(error)[:-1] == [2, "builtins", "KeyError", "'a'", ["a"]]
    assert vars(raised_by(unpack_result, error)) == {}


def test_the_first_result_shows_whether_0_1_0_began_the_run():
    old = pack_result("", 1)
    new = add_mark(old, {"a": 1})

    assert began_without_marks([("sleep", 1, b""), ("a", 2, old), ("b", 3, new)])
    assert not began_without_marks([("cancel requested", 1, old), ("a", 2, new), ("b", 3, old)])
    assert not began_without_marks([])


def test_an_error_recorded_by_0_1_0_replays_as_before():
    error = raised_by(unpack_record, pack_error(http_error()))

    assert (type(error), error.response) == (requests.HTTPError, "<Response [404]>")


# ---- sets ----


def test_sets_from_the_log_iterate_in_sorted_order():
    letters = "abcdefghijklmnop"
    found = unpack_record(pack_result("", {"to": [set(letters)]}))["to"][0]

    assert "".join(found) == letters
    assert "".join(found - {"a"}) == "".join(set(letters[1:]) & found) == letters[1:]
    assert (found.pop(), repr(found & {"c", "b"})) == ("a", "{'b', 'c'}")
    assert list(unpack_record(pack_result("", {None, "b", b"a", 2}))) == [2, "b", b"a", None]


def test_a_sorted_set_can_be_copied_and_recorded_like_any_set():
    found = unpack_record(pack_result("", {"a", "b"}))

    assert copy.deepcopy(found) == pickle.loads(pickle.dumps(found)) == {"a", "b"}
    assert load_value(dump_value(found)) == {"a", "b"}


def test_runs_of_0_1_0_keep_their_ordinary_sets():
    assert type(unpack_record(pack_result("", {"a"}), sort_sets=False)) is set


# ---- errors ----

VALUES = [
    *(None, 2**70, "é\udc80", "x" * 30_000, b"\xff", (1, [2]), {(1, 2): {3}}, frozenset("a")),
    *(Reason.FRAUD, Color.RED, HTTPStatus.GONE, Decimal("1.10"), UUID(int=1), Path("/a"), KeyError),
    *(date(2026, 1, 2), time(3, 4), timedelta(days=1), datetime(2026, 1, 2, 3)),
    datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    *(Order(1, [Item("a")]), Point(1, 2), Address(zip=1), types.SimpleNamespace(a=1)),
    *(OrderedDict(a=1), Counter("aab"), defaultdict(list, a=[1]), deque([1]), bytearray(b"a")),
    requests.structures.CaseInsensitiveDict({"Retry-After": "7"}),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_an_attribute_that_is_data_comes_back_with_its_type(value):
    error = replayed(DeclinedError(reason=value))

    assert type(error) is DeclinedError
    assert (type(error.reason), repr(error.reason)) == (type(value), repr(value))
    assert error.reason == value or isinstance(value, datetime)


def failing_command():
    return subprocess.CalledProcessError(3, ["ls", Path("a")], b"out", b"err" * 2000)


@pytest.mark.parametrize(
    ("make", "names"),
    [
        (lambda: raised_by(os.rename, "/no/a", "/no/b"), "errno strerror filename filename2"),
        (lambda: OSError("plain"), "errno filename"),
        (lambda: BlockingIOError(errno.EAGAIN, "full", 5), "errno characters_written"),
        (failing_command, "returncode cmd stdout stderr"),
        (lambda: subprocess.TimeoutExpired("ls", 1.5), "cmd timeout output"),
        (lambda: raised_by(b"\xff".decode), "object start end reason"),
        (lambda: raised_by(json.loads, "{"), "msg doc pos lineno"),
        (lambda: raised_by(__import__, "no_such_module"), "name msg"),
        (lambda: raised_by(compile, "(", "file", "exec"), "filename lineno text"),
        (lambda: raised_by(sqlite3.connect, "/no/a"), "sqlite_errorcode"),
        (lambda: ssl.SSLCertVerificationError(1, "expired"), "errno strerror"),
        (lambda: StopIteration(4), "value"),
        (lambda: urllib.error.HTTPError("u", 404, "gone", {}, None), "code reason url"),
        (lambda: requests.JSONDecodeError("bad", "{", 1), "msg pos response"),
        (lambda: DjangoValidationError({"zip": ["bad"]}), "messages message_dict"),
        (lambda: DjangoValidationError(lazystr("%(a)s!"), "c", {"a": 1}), "messages code"),
        (lambda: DjangoValidationError(PLURAL, "c", {"n": 2, "unit": "%"}), "messages code"),
    ],
)
def test_errors_of_common_libraries_come_back_alike(make, names):
    real = make()

    error = replayed(real)

    assert (type(error), str(error), repr(error)) == (type(real), str(real), repr(real))
    for name in names.split():
        assert getattr(error, name) == getattr(real, name)
    if isinstance(real, urllib.error.HTTPError):
        real.close()


@pytest.mark.parametrize(
    "validate",
    [
        lambda: Address(zip="none", tags=["bad"]),
        lambda: Address(),
        lambda: Address.model_validate_json('{"zip": "x", "tags": 1}'),
    ],
)
def test_a_pydantic_error_keeps_its_class_and_lines(validate):
    real = raised_by(validate)

    error = replayed(real)

    assert (type(error), str(error), error.json()) == (type(real), str(real), real.json())


def test_a_group_keeps_its_members_and_an_error_its_cause_and_notes():
    member = DeclinedError(reason=Reason.FRAUD)
    member.__cause__ = member.__context__ = KeyError("card")
    member.add_note("order 17")

    group = replayed(ExceptionGroup("some", [ExceptionGroup("inner", [member]), OSError(2, "no")]))

    (error,) = group.subgroup(DeclinedError).exceptions[0].exceptions
    assert (error.reason, error.__notes__) == (Reason.FRAUD, ["order 17"])
    assert repr(error.__cause__) == "KeyError('card')"
    assert error.__context__ is error.__cause__
    assert (group.message, type(group.exceptions[1])) == ("some", FileNotFoundError)


def test_a_class_that_is_not_imported_derives_from_its_imported_bases():
    members = {"__module__": "late", "status": 410, "retry": lambda self: True}
    gone = type("Gone", (DeclinedError, KeyError), members)
    packed = pack_step_error(gone(reason=1))
    gone.__qualname__ = "Unloaded"

    error = raised_by(unpack_record, packed)

    assert isinstance(error, DeclinedError)
    assert isinstance(error, KeyError)
    assert (type(error).__name__, error.status, error.reason) == ("Gone", 410, 1)
    assert "late" not in sys.modules
    with pytest.raises(StepError, match=r"Gone\.retry"):
        error.retry()


def test_a_class_that_was_made_at_run_time_is_found_by_its_name():
    def make(code):
        return type("ServiceError", (Exception,), {"code": code})

    missing, denied = make(404), make(403)
    packed = pack_step_error(missing())
    assert type(raised_by(unpack_record, packed)) is missing

    again = make(404)  # as when each execution of the function defines a new class
    error = raised_by(unpack_record, packed)
    assert (isinstance(error, again), isinstance(error, denied)) == (True, False)


def test_rebuilding_runs_no_constructor():
    calls = []

    class CountedError(Exception):
        def __new__(cls):
            calls.append("new")
            return super().__new__(cls)

        def __init__(self):
            calls.append("init")

    assert type(replayed(CountedError())) is CountedError
    assert calls == ["new", "init"]


@pytest.mark.parametrize(
    "use",
    [
        lambda response: response.json(),
        lambda response: getattr(response, "text", ""),
        lambda response: response == "<Response [404]>",
        lambda response: "404" in response,
        lambda response: response[0],
        lambda response: "status: " + response,
        len,
        list,
        hash,
    ],
)
def test_using_an_unrecorded_attribute_is_a_verdict(use):
    verdicts = []
    error = replayed(http_error(), verdicts)

    with pytest.raises(StepError, match=r"Response\..*inside the step") as refusal:
        use(error.response)

    assert verdicts == [refusal.value]


def test_an_unrecorded_attribute_can_be_logged_and_keeps_its_numbers(caplog):
    verdicts = []
    error = replayed(http_error(), verdicts)
    response = error.response

    logging.getLogger("shop").warning("%s", response, exc_info=error)
    pack_error(error)

    assert caplog.messages == [f"{response}"] == [repr(response)] == ["<Response [404]>"]
    assert (response.status_code, bool(response), bool(error.request)) == (404, False, True)
    assert isinstance(response, requests.Response)
    assert not isinstance(response, str)
    assert verdicts == []


def test_an_error_keeps_its_text_if_that_comes_from_an_unrecorded_attribute():
    class ApiError(Exception):
        def __str__(self):
            return self.response.json()["code"]

    real, verdicts = ApiError(), []
    real.response = http_error().response

    error = replayed(real, verdicts)

    assert (isinstance(error, ApiError), str(error), verdicts) == (True, "gone", [])


def test_only_the_beginning_of_a_huge_attribute_can_be_read():
    error = replayed(subprocess.CalledProcessError(1, "ls", stderr="denied" + "." * 100_000))

    assert (error.returncode, error.stderr[:6], "denied" in error.stderr) == (1, "denied", True)
    with pytest.raises(StepError):
        assert "at the end" in error.stderr


def test_credentials_in_objects_stay_out_of_the_record():
    missing = raised_by(getattr, Order(1, ["hunter2"]), "total")

    for error in (http_error(), DeclinedError(reason=Order(1, token="hunter2")), missing):
        assert b"hunter2" not in pack_step_error(error)


@pytest.mark.parametrize(("size", "is_cut"), [(20_000, False), (70_000, True)])
def test_an_error_whose_text_is_cut_logs_a_warning(caplog, size, is_cut):
    assert (len(str(replayed(ValueError("x" * size)))) < size) == is_cut
    assert ("too large to record exactly" in caplog.text) == is_cut


def test_a_bounded_deque_does_not_come_back_unbounded():
    error = replayed(DeclinedError(reason=deque([1, 2], maxlen=2)))

    with pytest.raises(StepError, match=r"deque\.append"):
        error.reason.append(3)


def test_a_time_does_not_come_back_without_its_zone():
    error = replayed(DeclinedError(reason=time(3, tzinfo=ZoneInfo("Europe/Berlin"))))

    with pytest.raises(StepError, match=r"time\.tzinfo"):
        _ = error.reason.tzinfo


def test_an_error_that_is_too_large_keeps_its_class(caplog):
    real = KeyError(*["x" * 1000] * 1000)
    real.response = http_error().response

    error = replayed(real)

    assert (type(error), f"{error.response}") == (KeyError, "<Response [404]>")
    assert "too large" in caplog.text
    with pytest.raises(StepError):
        error.response.startswith("<")


# ---- arguments ----


def digest(*args, **named):
    return StepArguments(None, args, named).digest


def test_the_digest_is_the_same_in_every_process():
    arguments = {"b": {"x", "y", "z", None}, "a": [1.5, Color.RED]}, Item("a"), date(2026, 1, 2)

    assert digest(*arguments, to={("a", 1), ("b", 2)}).hex() == "b4421aba6afd949a"


def test_the_digest_depends_on_plain_data_only():
    different = [1, 1.0, "1", b"1", [1], {"a": 1}, {"a"}, Item("a"), Item("b"), "\udc80", 10**5000]
    assert len({digest(each) for each in different}) == len(different)
    assert digest(object(), {"a": 1, "b": 2}) == digest(requests.Session(), {"b": 2, "a": 1})
    bound = StepArguments(partial(print, 1, b=2), [3], {})
    assert bound.digest == StepArguments(print, [1, 3], {"b": 2}).digest


def replay_changes(make, change):
    """Return the arguments after a real step and after its replay, and what `reapply` returned."""
    real, again = make(), make()
    arguments = StepArguments(change, real, {})
    change(*real)
    return real, again, StepArguments(change, again, {}).reapply(arguments.changes())


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: [{"cents": 1000, "a": 1}], lambda order: order.update(cents=700, paid=(1, 2))),
        (lambda: [{"a": 1, "b": 2}], lambda order: order.update(a=order.pop("a"))),
        (lambda: [{1: [], (2, 3): []}], lambda order: order[2, 3].append(order.pop(1))),
        (lambda: [[3, 1, 2, 1]], list.sort),
        (lambda: [[1, 2]], lambda items: items.extend([1, Reason.FRAUD, Item("a")])),
        (lambda: [{1, 2}], lambda members: members.symmetric_difference_update({2, 3})),
        (lambda: [Order(1000)], lambda order: (setattr(order, "cents", 7), order.items.append(1))),
        (lambda: [([], 1)], lambda pair: pair[0].append(1)),
        (lambda: [Address(zip=1)], lambda address: setattr(address, "tags", ["a"])),
        (lambda: [defaultdict(list)], lambda groups: groups["a"].append(1)),
        (lambda: [Counter("a")], lambda counts: counts.update("ab")),
        (lambda: [OrderedDict(a=1, b=2)], lambda entries: entries.move_to_end("a")),
        (lambda: [deque([1, 2], maxlen=2)], lambda queue: queue.append(3)),
        (lambda: [bytearray(b"a")], lambda data: data.extend(b"b")),
    ],
)
def test_a_replay_repeats_the_changes_to_an_argument(make, change):
    real, again, is_complete = replay_changes(make, change)

    assert (repr(again), is_complete) == (repr(real), True)


def test_objects_keep_their_identity_when_a_step_moves_them():
    def make():
        first, client = {"n": 1}, object()
        return [first, client], [], first, client

    def finish(pending, finished, *_):
        finished.extend(reversed(pending))
        pending.clear()
        finished[1]["n"] = 2

    _, (pending, finished, first, client), _ = replay_changes(make, finish)

    assert (pending, first) == ([], {"n": 2})
    assert list(map(id, finished)) == [id(client), id(first)]


def test_a_change_is_repeated_beside_a_timestamp_but_not_on_another_value():
    def lower(order):
        order["cents"] -= 300

    orders = iter([{"cents": 1000, "at": 1}, {"cents": 1000, "at": 2}, {"cents": 9}, {"cents": 8}])

    assert replay_changes(lambda: [next(orders)], lower)[1:] == ([{"cents": 700, "at": 2}], True)
    assert replay_changes(lambda: [next(orders)], lower)[1:] == ([{"cents": 8}], False)


def test_the_owner_of_a_method_counts_as_an_argument():
    real, again = [], []
    arguments = StepArguments(real.append, [1], {})
    real.append(1)

    assert StepArguments(again.append, [1], {}).reapply(arguments.changes())
    assert again == [1]


def test_the_record_holds_only_the_difference():
    rows = [f"row {number}" for number in range(5000)]
    arguments = StepArguments(None, [rows], {})
    assert arguments.changes() is None

    rows.append(rows.pop(0))

    assert len(arguments.changes()) < 100


def test_variables_that_outlive_the_function_are_not_changed_again():
    outbox = {"mails": []}
    arguments = StepArguments(None, [outbox], {})
    outbox["mails"].append("hello")

    assert arguments.changes(lambda: outbox) is None


def test_an_unrecordable_object_is_left_out_of_a_dict_and_has_a_stand_in_in_a_list():
    def connect(context, pool):
        context.update(session=requests.Session(), count=1)
        pool.append(requests.Session())

    _, (context, pool), is_complete = replay_changes(lambda: [{}, []], connect)

    assert (context, is_complete) == ({"count": 1}, False)
    with pytest.raises(StepError, match="Return plain data"):
        pool[0].close()


def test_a_change_to_an_object_that_is_not_data_is_reported_as_lost():
    def log_in(session, counts):
        session.auth, counts["logins"] = "hunter2", 1

    _, (session, counts), is_complete = replay_changes(lambda: [requests.Session(), {}], log_in)

    assert (session.auth, counts, is_complete) == (None, {"logins": 1}, False)


class Invoice:
    def __init__(self):
        self.total = Decimal(0)


class SlottedInvoice:
    __slots__ = ("total",)


@pytest.mark.parametrize("cls", [Invoice, SlottedInvoice])
@pytest.mark.parametrize("value", [5, Decimal(5), date(2026, 1, 1), [5], Reason.FRAUD, Order(5)])
def test_data_that_is_assigned_to_another_object_is_reported_as_lost(cls, value):
    invoice = cls()
    arguments = StepArguments(None, [invoice], {})
    assert arguments.changes() is None

    invoice.total = value

    assert not StepArguments(None, [cls()], {}).reapply(arguments.changes())


def test_a_change_that_is_too_large_is_reported_as_lost():
    _, again, is_complete = replay_changes(lambda: [[]], lambda rows: rows.extend(range(200_000)))

    assert (again, is_complete) == ([[]], False)


def test_an_argument_may_contain_itself():
    def make():
        items = []
        items.append(items)
        return [items]

    _, (items,), _ = replay_changes(make, lambda items: items.append(1))

    assert (items[0] is items, items[1]) == (True, 1)


def test_input_that_pydantic_hides_is_not_recorded():
    class Login(pydantic.BaseModel, hide_input_in_errors=True):
        profile: Annotated[str, pydantic.AfterValidator(json.loads)]  # its error has the input

    with pytest.raises(pydantic.ValidationError) as caught:
        Login(profile="hunter2")

    assert b"hunter2" not in pack_step_error(caught.value)
    assert str(replayed(caught.value)) == str(caught.value)
