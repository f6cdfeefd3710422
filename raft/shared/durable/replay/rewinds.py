"""Remembers which call had each step key before a run was rewound.

Step keys count calls. If a query returns other rows after a rewind, one item gets the key of
another, and a service that has seen the key drops the new item.
"""

from collections import Counter

from raft.encoding.values import dump_value, load_value
from raft.shared.durable.replay.records import read_mark
from raft.shared.fsm.run_commands import REWIND_SIGNAL
from raft.shared.fsm.run_store import RunRecord


def earlier_calls(run: RunRecord) -> dict[str, bytes]:
    """Return the digests of the calls before the run's rewinds, by step key without its prefix."""
    return load_value(run.answers[REWIND_SIGNAL]) if REWIND_SIGNAL in run.answers else {}


def pack_calls(run: RunRecord) -> bytes:
    """Encode what `earlier_calls` returns after one more rewind. A key keeps its first call."""
    calls, counts = earlier_calls(run), Counter[str]()
    for name, _, packed in run.steps:
        counts[name] += 1
        if (digest := read_mark(packed).get("call")) is not None:
            calls.setdefault(f"{name}-{counts[name]}", digest)
    return dump_value(calls)
