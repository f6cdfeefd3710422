"""Check for throughput regressions relative to hashicorp/raft: `make bench-quick`.

The systems run alternately for about two minutes, as in `make bench`. The throughput ratios are
compared with those in `ratios.json`, which `--record` writes. The exit status is 1 if a ratio has
dropped by more than a quarter. Results are noisy on a shared machine, so rerun to confirm a
regression.
"""

import argparse
import json
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

from benchmarks.bench_apply import Load, measure
from benchmarks.systems import REFERENCE, prepare

RATIOS = Path(__file__).with_name("ratios.json")
# The baseline system for each workload. With many outstanding commands, hashicorp/raft is slow at
# its default of 64 entries per message, so that baseline uses 512.
LOADS = {
    "1": REFERENCE,
    "8": REFERENCE,
    "64": REFERENCE,
    "256": REFERENCE,
    "o1024": f"{REFERENCE}, 512 a message",
}
_ROUNDS = 5
_LOAD_SECONDS = 1.0
_REGRESSION_THRESHOLD = 0.75


def ratios() -> dict[str, float]:
    """Return the median ratio of this library's throughput to the baseline's, for each workload."""
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-"))
    found: dict[str, list[float]] = {load: [] for load in LOADS}
    try:
        systems = [prepare(name, folder) for name in ("ours", *dict.fromkeys(LOADS.values()))]
        for number in range(_ROUNDS):
            rates: dict[tuple[str, str], float] = {}
            for system in systems if number % 2 else reversed(systems):
                texts = [t for t, other in LOADS.items() if system.name in ("ours", other)]
                loads = [Load.parse(text) for text in texts]
                results = measure(system, loads, _LOAD_SECONDS, 100, folder / "cluster")
                for text, load in zip(texts, loads, strict=True):
                    rates[system.name, text] = results[load].rate
            for text, other in LOADS.items():
                found[text].append(rates["ours", text] / rates[other, text])
    finally:
        shutil.rmtree(folder)
    return {text: round(statistics.median(each), 2) for text, each in found.items()}


def main() -> int:
    """Measure the ratios, and compare them with `ratios.json` or record them there."""
    parser = argparse.ArgumentParser(prog="make bench-quick", description=__doc__)
    parser.add_argument("--record", action="store_true", help="write the ratios to ratios.json")
    options = parser.parse_args()
    found = ratios()
    recorded = json.loads(RATIOS.read_text()) if RATIOS.exists() else {}
    slower = 0
    for text, ratio in found.items():
        is_slower = ratio < _REGRESSION_THRESHOLD * recorded.get(text, 0.0)
        slower += is_slower
        before = recorded.get(text, "nothing")
        print(
            f"{Load.parse(text)!s:20} {ratio:5.2f} times {LOADS[text]}; recorded: {before}"
            f"{': SLOWER' if is_slower else ''}"
        )
    if options.record:
        RATIOS.write_text(json.dumps(found, indent=1) + "\n")
        return 0
    return 1 if slower else 0


if __name__ == "__main__":
    sys.exit(main())
