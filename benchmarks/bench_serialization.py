"""Measure how long the usual ways to serialize a large state pause the other threads.

    python -m benchmarks.bench_serialization

A call into C that holds the GIL also stops the threads that send heartbeats. The state is a dict of
short strings, and the files are temporary files. A second thread tries to wake up every
millisecond, and records the longest time between two wake-ups.
"""

from __future__ import annotations

import argparse
import copy
import json
import pickle
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from itertools import islice
from typing import IO

import cbor2

from benchmarks.systems import describe_python

_TICK_INTERVAL = 0.001  # seconds
_KEYS_PER_CHUNK = 1000


def measure(call: Callable[[], object]) -> tuple[float, float]:
    """Return the duration of a call and the longest pause of another thread, in seconds."""
    done, longest, last = threading.Event(), 0.0, time.perf_counter()

    def tick() -> None:
        nonlocal longest, last
        while not done.is_set():
            done.wait(_TICK_INTERVAL)
            now = time.perf_counter()
            longest, last = max(longest, now - last), now

    ticker = threading.Thread(target=tick)
    ticker.start()
    began = time.perf_counter()
    result = call()  # kept, so that freeing it is not measured
    duration = time.perf_counter() - began
    done.set()
    ticker.join()
    del result
    return duration, longest


def chunks(state: dict[str, str]) -> Iterator[dict[str, str]]:
    """Yield the state as small dicts."""
    items = iter(state.items())
    while piece := dict(islice(items, _KEYS_PER_CHUNK)):
        yield piece


def calls(
    state: dict[str, str], text_file: IO[str], binary_file: IO[bytes]
) -> dict[str, Callable[[], object]]:
    """Return the calls to measure, by name."""
    as_json, as_pickle = json.dumps(state).encode(), pickle.dumps(state)
    return {
        "json.dumps(state)": lambda: json.dumps(state),
        "json.dump(state, file)": lambda: json.dump(state, text_file),
        "json.dumps in pieces of 1,000 keys": lambda: [json.dumps(p) for p in chunks(state)],
        "pickle.dumps(state)": lambda: pickle.dumps(state),
        "pickle.dump(state, file)": lambda: pickle.dump(state, binary_file),
        "cbor2.dumps(state)": lambda: cbor2.dumps(state),
        "json.loads(data)": lambda: json.loads(as_json),
        "pickle.loads(data)": lambda: pickle.loads(as_pickle),
        "dict(state)": lambda: dict(state),
        "copy.deepcopy(state)": lambda: copy.deepcopy(state),
        "zlib.compress(data)": lambda: zlib.compress(as_json),
    }


def main() -> None:
    """Print one line for each call."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=1_000_000)
    state = {f"key {n}": f"value {n}" for n in range(parser.parse_args().keys)}
    print(describe_python())
    print(f"{'':36} {'duration':>10} {'longest pause':>14}")
    with tempfile.TemporaryFile("w") as text_file, tempfile.TemporaryFile() as binary_file:
        for name, call in calls(state, text_file, binary_file).items():
            duration, pause = measure(call)
            print(f"{name:36} {duration:>8.2f} s {pause:>12.2f} s", flush=True)


if __name__ == "__main__":
    main()
