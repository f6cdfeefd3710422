"""Plot the results of `make bench ARGS="--json results.json"`. Requires matplotlib.

python -m benchmarks.plot results.json results.png
"""

import json
import statistics
import sys
from pathlib import Path

NAMES = {
    "ours": "this library",
    "ours, fast set-up": "this library, fast set-up",
    "hashicorp/raft, boltdb": "hashicorp/raft, boltdb",
    "hashicorp/raft, wal": "hashicorp/raft, raft-wal",
}


def main() -> None:
    """Save a bar chart with one group of bars per workload."""
    import matplotlib.pyplot as plt  # type: ignore[import-not-found]  # not a dependency

    results = json.loads(Path(sys.argv[1]).read_text())
    loads = [load for load in results["ours"][0] if load.endswith("callers, apply")]
    figure, axes = plt.subplots(figsize=(8, 3.6), layout="constrained")
    width = 0.8 / len(NAMES)
    for number, (system, name) in enumerate(NAMES.items()):
        rates = [
            statistics.median(each[load]["rate"] for each in results[system]) for load in loads
        ]
        bars = axes.bar([at + number * width for at in range(len(loads))], rates, width, label=name)
        axes.bar_label(bars, fmt="{:,.0f}", fontsize=7, padding=2)
    places = [at + width * (len(NAMES) - 1) / 2 for at in range(len(loads))]
    axes.set_xticks(places, [load.removesuffix(", apply") for load in loads])
    axes.set_ylabel("commands a second")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=8)
    figure.savefig(sys.argv[2], dpi=110)


if __name__ == "__main__":
    main()
