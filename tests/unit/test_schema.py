"""Test the formats that are derived from annotations, with types that no message needs to have."""

from dataclasses import dataclass, field
from enum import Enum
from typing import Annotated, NamedTuple

import pytest

from raft.codec import dumps, loads
from raft.encoding.schema import derive_format
from raft.errors import ProtocolError
from raft.types import Text


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: int
    color: Color = Color.RED


@dataclass(frozen=True)
class Share:
    value: float = 0.0

    def __post_init__(self):
        if not 0 <= self.value <= 1:
            raise ValueError("a share is between 0 and 1")


@dataclass(frozen=True)
class Drawing:
    name: str
    origin: Point | None = None
    labels: Annotated[tuple[tuple[Point, Text], ...], 2] = ()
    share: Share = field(default_factory=Share, kw_only=True)
    mark: Annotated[bytes, 4] = b""


FORMAT = derive_format(Drawing, {})


def read(plain):
    return FORMAT.read(loads(dumps(plain), immutable=True))


@pytest.mark.parametrize(
    ("drawing", "plain"),
    [
        (Drawing("a"), ["a"]),
        (Drawing("a", Point(0)), ["a", [0]]),
        (Drawing("", labels=((Point(1, Color.BLUE), "b"),)), ["", None, [[[1, "blue"], "b"]]]),
        (Drawing("a", share=Share(0.5)), ["a", None, [], [0.5]]),
        (Drawing("a", mark=b"mark"), ["a", None, [], [], b"mark"]),
    ],
)
def test_the_defaults_at_the_end_of_a_record_are_left_out(drawing, plain):
    assert FORMAT.pack(drawing) == plain
    assert read(plain) == drawing


def test_further_fields_are_ignored_at_any_depth():
    plain = ["a", [1, "red", "new"], [[[2], "b", "new"]], [1, "new"], b"", "new"]

    assert read(plain) == Drawing("a", Point(1), ((Point(2), "b"),), share=Share(1))


@pytest.mark.parametrize(
    "plain",
    [
        [],
        [None],
        ["a\nb"],
        ["a", []],
        ["a", [1, "green"]],
        ["a", None, None],
        ["a", None, [[[1]]]],
        ["a", None, [[[1], "b"]] * 3],
        ["a", None, [], [1.5]],
        ["a", None, [], [], b"too long"],
    ],
)
def test_an_invalid_value_is_refused(plain):
    with pytest.raises(ProtocolError):
        read(plain)


@pytest.mark.parametrize("annotation", [dict[str, int], list[int], int | str, object])
def test_a_type_without_a_format_is_refused(annotation):
    with pytest.raises(TypeError, match="cannot be part of a message"):
        derive_format(annotation, {})
