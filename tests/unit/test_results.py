"""Test result encoding: plain data round-trips, and exceptions of known classes keep their type."""

import re
from datetime import UTC, datetime

import cbor2
import pytest

from raft.encoding.results import Raised, decode_answer, decode_result, dump_answer, dump_result
from raft.errors import FSMError, ProtocolError
from raft.shared.client.validation import pack


class NotEnoughError(Exception):
    """An exception of an application."""


class WantsTwoError(Exception):
    made = 0

    def __init__(self, first, second):
        super().__init__(f"{first} and {second}")
        self.second = second
        WantsTwoError.made += 1


class WrongError(UnicodeDecodeError):
    """Keeps other arguments than it was made with."""

    def __init__(self):
        super().__init__("utf-8", b"x", 0, 1, "odd")
        self.args = ("odd",)


@pytest.mark.parametrize(
    "answer",
    [
        *(None, True, -7, 2**80, 1.5, "ü", b"\x00", [1, [2]], {"a": b"b"}, datetime.now(UTC)),
        {1: {2.5: {None: [3]}}, "a": {-4, b"b"}},
        [{}, set(), {1: {}}],
    ],
)
def test_plain_data_comes_back(answer):
    assert decode_result(dump_result(answer)) == answer


@pytest.mark.parametrize("answer", [object(), datetime(2026, 1, 1), {"a": object()}])
def test_other_objects_are_refused(answer):
    with pytest.raises(ValueError, match="is not plain data"):
        dump_result(answer)


@pytest.mark.parametrize("wrap", [Raised, lambda error: error], ids=["raised", "returned"])
def test_an_exception_that_is_nested_too_deeply_is_named(wrap):
    error = NotEnoughError()
    for _ in range(1000):
        error = NotEnoughError(error)

    lost = decode_answer(dump_answer(wrap(error))).error

    assert re.search("its NotEnoughError cannot be sent .* nested too deeply$", str(lost))


def test_a_huge_integer_is_refused_with_its_limit():
    with pytest.raises(ProtocolError, match=r"an integer is larger than 16 KiB$"):
        decode_answer(dump_answer(1 << 200_000))
    with pytest.raises(ValueError, match=r"an integer is larger than 16 KiB$"):
        pack(1 << 200_000)


@pytest.mark.parametrize("error", [ValueError("no", 7), KeyError("x"), NotEnoughError("3 left")])
def test_an_exception_keeps_its_class_and_arguments(error):
    returned, raised = (decode_result(dump_result(each)) for each in (error, Raised(error)))

    assert (type(returned), returned.args) == (type(error), error.args)
    assert (type(raised.error), raised.error.args) == (type(error), error.args)


def test_no_code_of_an_exception_runs():
    """Its class and arguments may come from a stranger's backup, and some classes do a lot."""
    packed = dump_result(WantsTwoError("a", "b"))
    made = WantsTwoError.made

    error = decode_result(packed)

    assert (type(error), str(error), error.second) == (WantsTwoError, "a and b", "b")
    assert WantsTwoError.made == made


def test_an_exception_that_cannot_be_made_again_is_named():
    wrong = WrongError()
    wrong.add_note("at shop.py:7")

    error = decode_result(dump_result(wrong))

    assert type(error) is FSMError
    assert str(error).startswith("WrongError: ")
    assert error.__notes__ == ["at shop.py:7"]


def test_an_exception_of_a_module_that_is_not_here_is_named(monkeypatch):
    packed = dump_result(NotEnoughError(object()))
    monkeypatch.delitem(__import__("sys").modules, __name__)

    assert str(decode_result(packed)).startswith("NotEnoughError: <object")


def test_only_exceptions_are_made():
    """A name in a snapshot calls no other class."""
    packed = dump_result(ValueError("x")).replace(b"jValueError", b"jmemoryview")

    assert type(decode_result(packed)) is FSMError


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\xff", id="no CBOR"),
        pytest.param(
            b"\x82\x00\xc4\x82\x00\xc2\x5a\x00\x04\x00\x00" + b"\xff" * 2**18, id="digits"
        ),
        pytest.param(b"\x82\x00\xd8\x1c\x81\xd8\x1d\x00", id="a list in itself"),
        # Any number of them have one hash: to put 40,000 into a dict took half a minute.
        pytest.param(dump_result({1: {(-1, -2): 3}}), id="a key that is a list"),
        pytest.param(dump_result({1: {2**61 - 1, 2**64}}), id="a member that is a large number"),
    ],
)
def test_bytes_that_are_damaged_or_hold_the_interpreter_are_an_error(data):
    with pytest.raises(ProtocolError):
        decode_result(data)


@pytest.mark.parametrize(
    "result", [None, True, -1, 0, 23, 24, 255, 256, 65535, 65536, 2**32 - 1, 2**32]
)
def test_the_shortcut_for_none_and_ids_gives_the_bytes_of_cbor2(result):
    assert dump_result(result) == cbor2.dumps([0, result])
