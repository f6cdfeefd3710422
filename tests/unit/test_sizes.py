"""Test that an oversized value or result is refused before it is encoded, and no other is."""

import tracemalloc
from collections import OrderedDict, deque
from collections.abc import Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache
from types import MappingProxyType

import pytest

from raft import AnswerLostError, CommandTooLargeError, ExactlyOnce, Log, RaftClient
from raft.contrib.cache_base import _DefaultCodec, _SerializerCodec
from raft.encoding.guard import OversizedError
from raft.encoding.results import Raised, decode_answer, dump_answer
from raft.encoding.values import dump_value
from raft.endpoint import Endpoint
from raft.engine.determinism import marks
from raft.sessions import Operation, encode_open_session
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import Cluster
from raftsqlite import execute_sql
from raftsqlite.fsm.results import pack_value
from tests.unit.state.versions import load

MIB = 1 << 20
TEXT = "x" * MIB
SHOP = """
@dataclass
class Note:
    content: object

@dataclass
class Shop(StateMachine):
    @command
    def put(self, value: Note | str | bytes | list) -> None:
        pass

    @query
    def has(self, value: str) -> bool:
        return False
"""


@cache
def huge_key():
    return TEXT * 40


class Endless(Sequence):
    def __len__(self):
        return 10**12

    def __getitem__(self, index):
        return 0


def doubled(times):
    value = []
    for _ in range(times):
        value = [value, value]
    return value


HUGE = {
    "range": range(10**9),
    "range in a dict": {"rows": [range(10**9)]},
    "repeated text": [TEXT] * 2000,
    "repeated key": [{TEXT: 1}] * 2000,
    "repeated number": [1 << 8 * MIB] * 2000,
    "repeated row": [[0] * 10**5] * 10**5,
    "repeated row in a deque": deque([[0] * 10**4] * 10**6),
    "repeated buffer": deque([bytearray(MIB)] * 2000),
    "doubled list": doubled(100),
    "lazy sequence": Endless(),
}
FITTING = [
    *(b"", "", "é" * 100, bytes(300), bytearray(300), memoryview(bytes(300))),
    *(0, -1, 255, -256, -(2**16), -(2**32), -(2**64), 2**64, 1 << 999, 1.5, None),
    *(range(0), range(24), range(2**16, 2**16 + 140_000)),
    *([], [[]] * 50, [0] * 1000, {"a": {"b": ()}}, {1, 2}, deque("abc"), doubled(14)),
    *(OrderedDict(a=1), MappingProxyType({"a": 1}), Decimal("1.50"), datetime.now(UTC)),
]


@contextmanager
def without_copies():
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("value", FITTING, ids=lambda value: type(value).__name__)
def test_a_value_fits_into_exactly_its_encoded_size(value):
    for each in value, [value, value], deque([value]):
        data = dump_value(each)

        assert dump_value(each, len(data)) == data
        with pytest.raises(OversizedError):
            dump_value(each, len(data) - 1)


def test_a_cycle_is_not_reported_as_a_size():
    cycle = []
    cycle += cycle, cycle

    with pytest.raises(ValueError, match="cyclic"):
        dump_value(cycle, 32 * MIB)


# ---- results ----


@pytest.mark.parametrize("result", HUGE.values(), ids=HUGE)
def test_an_oversized_result_becomes_an_error_that_says_that_the_command_has_run(result):
    error = decode_answer(dump_answer(result)).error

    assert type(error) is AnswerLostError
    assert "has run, but its result is larger than 1,024 MiB" in str(error)
    assert not error.result_type


def test_an_exception_with_an_oversized_argument_keeps_its_class():
    error = decode_answer(dump_answer(Raised(KeyError(range(10**9))))).error

    assert type(error) is KeyError


def test_sqlite_rolls_back_a_command_that_returns_too_much():
    for result in range(10**9), KeyError(range(10**9)):
        with pytest.raises(TypeError, match="rolled back"):
            pack_value(result)


class Machine:
    applied = 0

    def apply(self, log):
        self.applied += 1
        return self.query(log.data)

    def query(self, question):
        return range(int(question))

    def snapshot(self):
        return b""

    def restore(self, reader):
        pass


def test_a_retry_of_a_command_with_an_oversized_result_is_not_applied_again():
    once = ExactlyOnce(machine := Machine())
    session = once.apply(Log(1, 1, extensions=encode_open_session("n1", bytes(4), 60)))
    extensions = Operation(session, 1, 1).encode()

    first, retry = (
        once.apply(Log(i, 1, data=b"1000000000", extensions=extensions)) for i in (2, 3)
    )

    assert (first, retry.is_applied, machine.applied) == (range(10**9), True, 1)
    assert marks.mark_of(first) == marks.OPAQUE


@pytest.fixture
def client(tmp_path):
    path = tmp_path / "s"
    with (
        Cluster(1, make_fsm=lambda: SharedMachine(Machine())) as cluster,
        Endpoint(cluster.leader().node, path),
        RaftClient(path) as client,
    ):
        yield client


@pytest.mark.parametrize(
    "send",
    [
        RaftClient.call,
        RaftClient.query,
        lambda client, data: client.apply(data).result(10),
        lambda client, data: client.watch(data).get(),
    ],
    ids=["call", "query", "apply", "watch"],
)
def test_an_oversized_result_fails_only_its_own_call(client, send):
    with pytest.raises(AnswerLostError, match="larger than"):
        send(client, b"1000000000")
    assert send(client, b"2") == [0, 1]


# ---- values ----


@pytest.fixture(scope="module")
def blob():
    return bytes(40 * MIB)


@pytest.mark.parametrize(
    "send",
    [
        lambda client, blob: client.call(blob),
        lambda client, blob: client.call(b"1", extensions=blob),
        lambda client, blob: client.query(blob),
        lambda client, blob: client.watch(blob).get(),
        lambda client, blob: Shared(client).dict("d").set("key", blob),
        lambda client, blob: Shared(client).dict("d").get(huge_key()),
        lambda client, blob: Shared(client).queue("q").put({"pages": [TEXT] * 40}),
        lambda client, blob: execute_sql(client, "insert into t values (?)", [blob]),
        lambda client, blob: execute_sql(client, "insert into t values (?)", [[TEXT]] * 40),
    ],
    ids=["call", "extensions", "query", "watch", "set", "key", "put", "sql", "rows"],
)
def test_a_client_refuses_an_oversized_value_without_copying_it(client, blob, send):
    huge_key()
    with without_copies(), pytest.raises(CommandTooLargeError, match="max_command_bytes"):
        send(client, blob)
    assert client.call(b"1") == [0]


def test_an_update_stops_encoding_once_its_values_exceed_a_command(client):
    values = dict.fromkeys(map(str, range(40)), TEXT) | {"last": object()}

    with pytest.raises(CommandTooLargeError):
        Shared(client).dict("d").update(values)


@pytest.mark.parametrize("within", [None, 10])
def test_apply_reports_an_oversized_command_through_its_future(client, blob, within):
    with without_copies():
        future = client.apply(blob, within=within)

    assert isinstance(future.exception(10), CommandTooLargeError)


def test_a_durable_function_refuses_an_oversized_argument_without_copying_it(client, blob):
    @Shared(client).durable
    def resize(image):
        pass

    for argument in blob, [TEXT] * 40:
        with without_copies(), pytest.raises(ValueError, match="pass a reference"):
            resize.start(argument)
    with pytest.raises(ValueError, match="cannot be recorded"):
        resize.start(range(10**9))


def test_a_cache_refuses_an_oversized_value_without_copying_it(blob):
    class Verbatim:
        dumps = staticmethod(lambda value: value)

    for codec in _DefaultCodec(), _SerializerCodec(Verbatim, reads_plain=False):
        for value in blob, [TEXT] * 40:
            with without_copies(), pytest.raises(CommandTooLargeError):
                codec.dump(value)


def test_a_dataclass_refuses_an_oversized_command_without_copying_it(blob):
    module, text = load(SHOP), TEXT * 40

    for value in blob, text, [TEXT] * 40, module.Note({"a": (blob,)}), [[0] * (33 * MIB)]:
        with without_copies(), pytest.raises(CommandTooLargeError):
            module.Shop.put.encode(value)


def test_a_dataclass_accepts_what_a_node_would():
    shop = load(SHOP).Shop

    assert len(shop.put.encode([[TEXT]] * 40)) < 2 * MIB  # a repeated list is sent once
    assert len(shop.has.encode(TEXT * 40)) > 40 * MIB  # a query in the node's process has no limit
