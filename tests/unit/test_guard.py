"""Test the guard before the encoder, and that it changes no decision of earlier releases."""

import inspect
import sys
from collections import OrderedDict, UserString, deque
from decimal import Decimal
from types import MappingProxyType

import cbor2
import pytest

from raft import AnswerLostError, ExactlyOnce, Log
from raft.encoding.guard import UnreadableError
from raft.encoding.results import Raised, decode_answer, decode_result, dump_answer
from raft.encoding.values import digest_value, dump_value, find_unsupported_type, load_value
from raft.engine.determinism import marks
from raft.sessions import Operation, encode_open_session
from raftsqlite.fsm.results import pack_value

LONG_DECIMAL = Decimal("7" * 50_000)
WRAPPERS = {
    "list": lambda value: [value],
    "tuple": lambda value: (value,),
    "dict": lambda value: {"a": value},
    "dict subclass": lambda value: OrderedDict(a=value),
    "mapping": lambda value: MappingProxyType({"a": value}),
    "deque": lambda value: deque([value]),
    "tag": lambda value: cbor2.CBORTag(9999, value),
}


def nest(depth, value=0, wrap=WRAPPERS["list"]):
    for _ in range(depth):
        value = wrap(value)
    return value


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_only_a_value_that_cannot_be_decoded_is_too_deep(wrap):
    deepest = nest(400, [], wrap)

    assert load_value(dump_value(deepest))
    for encode in (dump_value, digest_value):
        with pytest.raises(UnreadableError, match="400 levels"):
            encode(wrap(deepest))


def test_keys_and_members_of_sets_count_too():
    key = nest(500, wrap=WRAPPERS["tuple"])

    for value in ({key: 1}, {key}):
        with pytest.raises(UnreadableError):
            dump_value(value)


def test_a_shared_object_counts_on_its_deepest_path():
    chain = [[]]
    for _ in range(10):
        chain.append(nest(100, chain[-1]))

    for value in (chain, chain[::-1]):
        with pytest.raises(UnreadableError):
            dump_value(value)


@pytest.mark.parametrize("value", [nest(600, wrap=lambda x: [x, x]), UserString("a")], ids=type)
def test_a_value_that_would_never_end_is_refused(value):
    with pytest.raises(UnreadableError):
        dump_value(value)
    assert find_unsupported_type(value) is None


def test_the_stack_of_the_caller_does_not_matter():
    value, limit = nest(400), sys.getrecursionlimit()
    sys.setrecursionlimit(len(inspect.stack(0)) + 100)
    try:
        data = dump_value(value)
    finally:
        sys.setrecursionlimit(limit)

    assert load_value(data) == value


def test_only_a_decimal_that_cannot_be_decoded_is_too_long():
    longest = Decimal(f"-0.00000{'7' * 4000}")

    assert load_value(dump_value(longest)) == longest
    with pytest.raises(UnreadableError, match="digits"):
        dump_value([LONG_DECIMAL])


@pytest.mark.parametrize("argument", [nest(450), LONG_DECIMAL], ids=type)
def test_sqlite_decides_about_a_returned_exception_as_earlier_releases_do(argument):
    """They roll the command back, unless the encoder fails, which drops the arguments."""
    with pytest.raises(TypeError, match="rolled back"):
        pack_value(ValueError(argument))
    cycle = []
    cycle.append(cycle)
    for defect in (object(), "\ud83d", cycle):
        assert pack_value(ValueError(argument, defect))


class UnprintableError(Exception):
    def __str__(self):
        raise KeyError("no text")


class Batching:
    def __init__(self, result):
        self.result = result

    def apply(self, log):
        raise NotImplementedError

    def apply_batch(self, logs):
        return [self.result for _ in logs]


def apply_twice(result):
    """Return the results of a command and of its retry, and the answer that the session keeps."""
    fsm = ExactlyOnce(Batching(result))
    opening = Log(index=1, term=1, extensions=encode_open_session("n1", b"abcd", 60))
    (session,) = fsm.apply_batch([opening])
    extensions = Operation(session, 1, 1).encode()
    results = fsm.apply_batch([Log(index=i, term=1, extensions=extensions) for i in (2, 3)])
    return *results, fsm._find_result(extensions)[1]


def test_an_exception_without_a_text_does_not_fail_its_batch():
    raised = Raised(UnprintableError())

    first, retry, _ = apply_twice(raised)

    assert first is raised
    assert retry.is_applied


def test_a_result_whose_encoding_raises_any_error_is_answered():
    class Lazy(deque):
        def __iter__(self):
            raise UnprintableError

    assert isinstance(decode_answer(dump_answer(Lazy())).error, AnswerLostError)


@pytest.mark.parametrize("result", ["tea \ud83d", {"\ud83d": ["\ud83d\udc00"]}], ids=type)
def test_a_retry_returns_half_an_emoji_which_is_stored_inside_an_error(result):
    _, retry, answer = apply_twice(result)

    assert retry == decode_answer(dump_answer(result)) == result
    assert isinstance(decode_result(answer).error, AnswerLostError)


def test_marks_agree_with_stored_ones():
    half = {"text": "\ud83d"}

    assert marks.mark_of(half, apply_twice(half)[2]) == marks.mark_of(half)
    assert marks.mark_of([LONG_DECIMAL]) == marks.OPAQUE


def test_a_mark_does_not_keep_a_long_key_in_memory():
    key = "k" * 1000 + str(id(marks))
    references = sys.getrefcount(key)

    marks.mark_of({key: 1})

    assert sys.getrefcount(key) == references
