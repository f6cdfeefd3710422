"""Test what a client in another process receives from the state machine."""

import dataclasses
import datetime
import decimal
import enum
import json
import pickle
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import flask
import pydantic
import pytest
from django.core.exceptions import ValidationError
from pydantic_core import PydanticCustomError

from raft import ExactlyOnce, FSMError, Log, RaftClient
from raft.contrib.django import call_on_commit
from raft.contrib.flask import handle_errors
from raft.encoding.exceptions import rebuild
from raft.encoding.results import Raised, decode_answer, decode_result, dump_answer, dump_result
from raft.encoding.values import dump_value
from raft.endpoint import Endpoint
from raft.ipc.admin import encode_result
from raft.ipc.batching import ClientBatcher
from raft.sessions import Operation, encode_open_session
from raft.shared.durable.call_lists import check_id
from raft.testing.cluster import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class Tickets:
    def __init__(self):
        self.event = {"sold": 0}

    def apply(self, log):
        self.event["sold"] += 1
        return self.query(b"")

    def query(self, question):
        return self.outcome()

    def outcome(self):
        return self.event

    def snapshot(self):
        return b""

    def restore(self, reader):
        pass


@pytest.fixture(params=[ExactlyOnce, lambda fsm: fsm], ids=["sessions", "plain"])
def served(request, tmp_path):
    fsm = Tickets()
    with (
        Cluster(1, make_fsm=lambda: request.param(fsm)) as cluster,
        Endpoint(node := cluster.leader().node, tmp_path / "s"),
        RaftClient(tmp_path / "s") as client,
    ):
        key = "id" if request.param is ExactlyOnce else None

        def call():
            return client.call(b"x", WAIT_TIMEOUT, operation_id=key)

        ways = (
            call,
            call,
            lambda: client.apply(b"x").result(WAIT_TIMEOUT),
            lambda: client.query(b""),
        )
        yield SimpleNamespace(fsm=fsm, node=node, client=client, ways=ways)


def test_each_caller_gets_the_record_as_its_own_command_left_it(served):
    applied = [served.client.apply(b"buy") for _ in range(100)]
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(served.client.call, [b"buy"] * 100))
    results += [future.result(WAIT_TIMEOUT) for future in applied]

    assert sorted(each["sold"] for each in results) == list(range(1, 201))
    assert served.node.call(b"buy") == served.fsm.event


def test_an_answer_that_is_sent_late_shows_no_later_command(served):
    future, _ = ClientBatcher(served.node).query(b"", WAIT_TIMEOUT, False)
    future.result(WAIT_TIMEOUT)
    served.node.call(b"buy")

    assert decode_result(encode_result(future)) == {"sold": 0}


def test_decimals_dates_and_uuids_can_be_keys(served):
    day, now = datetime.date(2026, 1, 1), datetime.datetime.now(datetime.UTC)
    sales = dict.fromkeys([decimal.Decimal("9.99"), day, now, uuid.UUID(int=7), (1, 2)], 1)
    served.fsm.outcome = lambda: sales

    assert [way() for way in served.ways] == [sales] * 4


class Reason(enum.Enum):
    CLOSED = 1


class RefusedError(Exception):
    def __init__(self):
        self.reason, self.poll, self.count = Reason.CLOSED, SimpleNamespace(name="tea"), 3

    def __str__(self):
        return f"{self.poll.name} is closed"


class Order(pydantic.BaseModel):
    count: int = pydantic.Field(gt=0)
    name: str
    size: str

    @pydantic.field_validator("name", "size")
    @classmethod
    def check(cls, value):
        raise ValueError("taken") if value else PydanticCustomError("empty", "is empty")


def throw(error):
    raise error


ERRORS = {
    "enum": (lambda: throw(RefusedError()), lambda e: (e.reason, e.count)),
    "django": (
        lambda: throw(ValidationError("%s is %s", "late", ("it", "over"))),
        lambda e: (e.messages, e.code),
    ),
    "fields": (lambda: throw(ValidationError({"a": ["x", "y"]})), lambda e: e.message_dict),
    "pydantic": (lambda: Order(count=0, name="a", size=""), lambda e: e.json()),
    "json": (lambda: pydantic.TypeAdapter(list).validate_json("1"), lambda e: e.errors()),
    "decimal": (lambda: decimal.Decimal("x"), lambda e: e.args),
    "group": (lambda: throw(ExceptionGroup("all", [KeyError(1)])), lambda e: repr(e.exceptions)),
}


@pytest.mark.parametrize(("fail", "content"), ERRORS.values(), ids=ERRORS)
def test_an_exception_that_is_not_plain_data_keeps_its_class(served, fail, content):
    served.fsm.outcome = fail
    original = served.node.apply(b"x").exception(WAIT_TIMEOUT)

    for way in served.ways:
        with pytest.raises(type(original)) as caught:
            way()
        assert (str(caught.value), content(caught.value)) == (str(original), content(original))
        assert [__file__ in note for note in caught.value.__notes__] == [True]


def test_an_error_is_stored_in_its_plain_form_and_its_answer_has_that_form_too():
    fsm = ExactlyOnce(Tickets())
    fsm.fsm.outcome = ERRORS["enum"][0]
    session = fsm.apply(Log(1, 1, extensions=encode_open_session("n1", b"1234", 60)))
    with pytest.raises(RefusedError):
        fsm.apply(Log(2, 1, extensions=Operation(session, 1, 1).encode()))

    stored = [2, __name__, "RefusedError", "tea is closed", None, {"__notes__": []}]
    assert list(fsm._rows())[-1] == ("answer", 1, 2, dump_value(stored))
    assert type(decode_result(dump_answer(Raised(RefusedError()))).error) is FSMError


def sent(error):
    return decode_answer(dump_answer(Raised(error))).error


def test_a_django_error_keeps_its_template_if_that_gives_the_same_message():
    error = sent(ValidationError("%(reason)s", params={"reason": SimpleNamespace()}))

    assert (error.message, error.params) == ("%(reason)s", {"reason": "namespace()"})


def test_a_wrong_template_in_a_nested_django_error_does_not_lose_the_outer_error():
    error = KeyError("tea")
    error.reason = ValidationError("%(missing)s", params={"other": 1})

    assert sent(error).reason.message == "%(missing)s"


def test_a_streamed_response_is_not_read():
    chunks = iter([b"first"])
    with pytest.raises(Exception, match="Unknown Error") as caught:
        flask.abort(flask.Response(chunks, 409))

    assert sent(caught.value).response == "<Response streamed [409 CONFLICT]>"
    assert list(chunks) == [b"first"]


class Message(str):
    pass


def test_a_string_keeps_its_attributes_but_the_receiver_does_not_create_its_class():
    message = Message("late")
    message.code, message.poll = 7, SimpleNamespace()

    for error in (once := sent(KeyError(message)), sent(once), pickle.loads(pickle.dumps(once))):
        (got,) = error.args
        assert (got, got.code, got.poll) == ("late", 7, "namespace()")
        assert not isinstance(got, Message)


class Login(pydantic.BaseModel, hide_input_in_errors=True, extra="forbid"):
    pin: int = 0
    count: int = pydantic.Field(1, gt=0)
    password: pydantic.SecretStr = pydantic.Field(min_length=20)
    profile: str = ""
    token: str = ""

    @pydantic.field_validator("profile")
    @classmethod
    def parse(cls, value):
        return json.loads(value)  # its error has the input in `doc`

    @pydantic.field_validator("token")
    @classmethod
    def refuse(cls, value):
        raise PydanticCustomError("expired", "is {days} days old", {"days": 3, "token": value})


SECRET = "hunter2"


def test_input_that_pydantic_hides_is_neither_sent_nor_logged(served, caplog):
    data = dict.fromkeys(["pin", "password", "profile", "token"], SECRET)
    served.fsm.outcome = lambda: Login(count=0, **data)
    original = served.node.apply(b"x").exception(WAIT_TIMEOUT)

    for way in served.ways:
        with pytest.raises(pydantic.ValidationError) as caught:
            way()
        error = caught.value
        assert str(error) == str(original)
        assert [line["ctx"] for line in error.errors()[1::3]] == [{"gt": 0}, {"days": 3}]
        assert SECRET not in repr([error, error.json(), error.errors(), vars(error), caplog.text])
    assert SECRET.encode() not in dump_answer(Raised(original)) + dump_result(Raised(original))


@pytest.mark.parametrize(
    "fail",
    [
        lambda: Login(**{"input_value=": SECRET}),
        lambda: Order(count=pydantic.SecretStr(SECRET)),
    ],
    ids=["a key that looks like shown input", "a secret in a model that shows input"],
)
def test_hidden_input_is_not_sent_in_a_nested_error(fail):
    with pytest.raises(pydantic.ValidationError) as caught:
        fail()

    assert SECRET.encode() not in dump_answer(Raised(ExceptionGroup("all", [caught.value])))


def test_hidden_input_is_dropped_from_a_description_that_contains_it():
    line = {"type": "missing", "loc": ("pin",), "msg": "Field required", "input": SECRET}
    name, args = ["pydantic_core._pydantic_core", "ValidationError"], ["plain", ["Login", [line]]]
    error = rebuild(["error", name, "1 validation error for Login", args, ["dict"]], [])

    assert SECRET not in str(error) + error.json()


@dataclasses.dataclass(slots=True)
class OutOfStockError(Exception):
    left: int
    reason: str | None = None


def test_an_exception_keeps_the_attributes_in_its_slots():
    missing = FileNotFoundError(2, "No such file", "menu.txt")

    assert sent(OutOfStockError(left=3)) == OutOfStockError(3, None)
    assert (sent(missing).filename, str(sent(missing))) == ("menu.txt", str(missing))


def test_a_django_error_for_a_field_keeps_the_list_that_it_shares_with_its_items():
    error = sent(ValidationError({"name": "is too long", "size": ["is odd", "is large"]}))

    assert error.message_dict == {"name": ["is too long"], "size": ["is odd", "is large"]}


@pytest.mark.parametrize("key", ["k" * 1025, "a\tb", "\x80", "\ud83d"], ids=lambda k: ascii(k[:3]))
def test_a_bad_idempotency_key_gets_a_400(tmp_path, key):
    fsm, app = Tickets(), flask.Flask(__name__)
    handle_errors(app)
    with (
        Cluster(1, make_fsm=lambda: ExactlyOnce(fsm)) as cluster,
        Endpoint(node := cluster.leader().node, tmp_path / "s"),
        RaftClient(tmp_path / "s") as client,
    ):
        calls = {
            "node": lambda id: node.call(b"", operation_id=id),
            "client": lambda id: client.call(b"", operation_id=id),
            "commit": lambda id: call_on_commit(b"", operation_id=id),
            "run": check_id,
        }
        app.post("/<way>")(lambda way: calls[way](flask.request.headers["Idempotency-Key"]))
        post = app.test_client().post

        statuses = {i: post(f"/{i}", headers={"Idempotency-Key": key}).status_code for i in calls}

    assert statuses == dict.fromkeys(calls, 400)
    assert fsm.event == {"sold": 0}
