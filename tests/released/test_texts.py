"""Whatever words a user or the system puts into a message, a receiver of 0.5.0 accepts it."""

import dataclasses
import pickle
import random
from pathlib import Path
from typing import get_args

import pytest

from raft import codec
from raft.encoding.results import Raised, dump_answer
from raft.errors import ClusterMismatchError, SnapshotError
from raft.ipc.admin import _ForwardedRequest, encode_result
from raft.messages import ErrandResponse, Request, Response, RPCHeader
from raft.runtime import THREADS
from raft.transport.connection import Connection, Greeting
from raft.transport.delivery import describe
from raft.transport.hashicorp_codec import encode_error
from raft.types import MAX_NAME_BYTES, Configuration
from tests.released.nodes import spawn, unpack_sources
from tests.released.receiver import Bytes

ALPHABETS = "plain words", "\0\n\x1b\x7f", "\udc80\ud800", "\U0001f600é", "\U000e0001"
LENGTHS = 1, 999, 1_001, 9_000, 70_000
NAME = "n" * MAX_NAME_BYTES
EMPTY = {"bytes": b"", "bool": False, "int": 0, "Configuration": Configuration()}


def draw_texts():
    draw = random.Random(0)
    for length in LENGTHS:
        for alphabet in (*ALPHABETS, "".join(ALPHABETS)):
            yield "".join(draw.choices(alphabet, k=length))
        yield draw.randbytes(length).decode(errors="surrogateescape")


def fill(kind, text):
    """Build a message with `text` in every text field, so that a new field is covered too."""
    values = {"str": text, "RPCHeader": RPCHeader(NAME, NAME, incarnation=NAME, troubles=text)}
    return kind(
        **{
            field.name: (EMPTY | values).get(field.type, ())
            for field in dataclasses.fields(kind)
            if field.type in values or field.default is field.default_factory
        }
    )


def sent(method, value):
    connection = Connection(stream := Bytes(), THREADS)
    connection.version = codec.WIRE_VERSION_COLUMNS
    method(connection, value, None)
    return stream.getvalue()


def forwarded(result):
    (request := _ForwardedRequest()).complete(result)
    return sent(Connection.send_message, ErrandResponse(RPCHeader(NAME), True, request.result()))


def messages(text):
    """Yield a decoder's name, its input, and the name of the type that must come out."""
    for kind in (*get_args(Request), *get_args(Response)):
        yield "frame", sent(Connection.send_message, fill(kind, text)), kind.__name__
    error = ClusterMismatchError(text)
    yield "frame", sent(Connection.send_error, error), "ClusterMismatchError"
    yield "greeting", Greeting(1, 2, NAME, NAME, NAME, "kind", describe(error)).encode(), "Greeting"
    yield "go_error", encode_error(describe(error)), "str"
    yield "answer", dump_answer(Raised(KeyError(text))), "KeyError"
    yield "answer", dump_answer(Raised(ValueError(text))), "ValueError"
    for result, name in (
        ([text, text], "list"),
        ({"failure": text}, "dict"),
        (Raised(SnapshotError(text)), "SnapshotError"),
    ):
        yield "answer", encode_result(result), name
        yield "forwarded", forwarded(result), name


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_the_decoders_of_0_5_0_accept_any_text(tmp_path):
    cases = [case for text in draw_texts() for case in messages(text)]
    sources = unpack_sources(Path(__file__).parent / "0.5.0" / "sources.tar.xz", tmp_path)

    with spawn(sources, "tests.released.receiver", text=False) as receiver:
        output, errors = receiver.communicate(pickle.dumps([case[:2] for case in cases]), 100)

    assert output.decode().split() == ["0.5.0", *(case[2] for case in cases)], errors
