"""Test the plain JSON of `raft export`."""

import json
import tracemalloc
from collections import deque
from datetime import datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from raft.state.export import export_state
from raft.testing.determinism import snapshot_bytes
from tests.unit.state.graphs import Graph, Link, every_type, set_limits
from tests.unit.state.legacy import legacy_snapshot

REPEATED_TIME = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))


def exported(machine):
    return export_state(snapshot_bytes(machine).splitlines()[2:])


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        ((Decimal("1.10"), b"tea", 1 << 70, float("inf")), ["1.10", "dGVh", 1 << 70, "inf"]),
        (REPEATED_TIME, "2026-10-25T02:30:00+02:00[Europe/Berlin]"),
        (REPEATED_TIME.replace(fold=1), "2026-10-25T02:30:00+01:00[Europe/Berlin]"),
        (REPEATED_TIME.timetz(), "02:30:00[Europe/Berlin]"),
        ({"\ud800": "\xe9\udc80"}, {"\\ud800": "\xe9\\udc80"}),
        ({"\ud800": 1, "\\ud800": 2}, [["\\ud800", 1], ["\\ud800", 2]]),
        (deque([timedelta(minutes=1)], 5), [60.0]),
        ({1: {}, None: []}, {"1": {}, "null": []}),
        ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        ({(1, 2): "a"}, [[[1, 2], "a"]]),
    ],
)
def test_values_become_plain(value, plain):
    assert exported(Graph([value]))["roots"] == [plain]


def test_a_time_in_a_zone_that_this_host_lacks_is_exported_without_an_offset():
    lines = snapshot_bytes(Graph([REPEATED_TIME])).replace(b"Berlin", b"Atlantis").splitlines()

    assert export_state(lines[2:])["roots"] == ["2026-10-25T02:30:00[Europe/Atlantis]"]


def test_the_ends_of_lines_do_not_show(monkeypatch):
    expected = json.dumps(exported(every_type()), allow_nan=False)
    set_limits(monkeypatch, rows=50, line_bytes=2)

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

    assert len(json.dumps(exported(Graph([chain])))) < 5 * len(legacy_snapshot(Graph([chain])))


def test_a_long_key_is_not_repeated_for_each_object_below_it():
    key, rows = "k" * 100_000, [[] for _ in range(1000)]
    lines = snapshot_bytes(Graph([{key: rows}])).splitlines()[2:]
    tracemalloc.start()
    try:
        fields = export_state(lines)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert fields["roots"] == [{key: rows}]
    assert peak < 5 << 20


def test_a_long_key_is_not_repeated_in_each_reference():
    key, row = "k" * 2000, [1]

    fields = exported(Graph([{key: row}, [[row, row]]]))

    reference = {"$ref": "#/$deep/0"}
    assert fields["roots"] == [{key: reference}, [[reference, reference]]]
    assert fields["$deep"] == [row]
