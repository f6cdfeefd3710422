"""Test the plain JSON of `raft export`."""

import json
from collections import deque
from datetime import datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from raft.state import writer
from raft.state.export import export_state
from raft.testing.determinism import snapshot_bytes
from tests.unit.state.graphs import Graph, Link, every_type


def exported(machine):
    return export_state(snapshot_bytes(machine).splitlines()[2:])


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        ((Decimal("1.10"), b"tea", 1 << 70, float("inf")), ["1.10", "dGVh", 1 << 70, "inf"]),
        (datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo")), "2030-01-01T00:00:00[Asia/Tokyo]"),
        (deque([timedelta(minutes=1)], 5), [60.0]),
        ({1: {}, None: []}, {"1": {}, "null": []}),
        ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        ({(1, 2): "a"}, [[[1, 2], "a"]]),
    ],
)
def test_values_become_plain(value, plain):
    assert exported(Graph([value]))["roots"] == [plain]


def test_the_ends_of_lines_do_not_show(monkeypatch):
    expected = json.dumps(exported(every_type()), allow_nan=False)
    monkeypatch.setattr(writer, "_LINE_OBJECTS", 2)
    monkeypatch.setattr(writer, "_LINE_DEPTH", 2)

    assert json.dumps(exported(every_type())) == expected


def test_a_shared_object_stands_once_and_nearest_to_the_top():
    row = ["row"]
    machine = Graph([[[row]], {"a/b": row}])
    machine.roots.append(machine)

    assert exported(machine)["roots"] == [
        [[{"$ref": "#/roots/1/a~1b"}]],
        {"a/b": row},
        {"$ref": "#"},
    ]


def test_sharing_and_long_chains_do_not_multiply_the_size():
    chain = None
    for _ in range(2000):
        chain = Link([chain, chain])

    assert len(json.dumps(exported(Graph([chain])))) < 5 * len(snapshot_bytes(Graph([chain])))
