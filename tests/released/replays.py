"""Finish random durable functions from the logs that a release wrote while it executed them.

The programs are those of the replay oracle, and only those that the release got right. A record has
all turns of a run, and the check takes over after a third, two thirds or all but one of them. The
effects, their step keys and the outcome must then be those of plain Python.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from tests.faults.oracle.programs import generate, render
from tests.faults.oracle.protocol import TurnResult
from tests.faults.oracle.run import judge_turns, open_oracle
from tests.faults.oracle.world import Effect


def record(seeds: Iterable[int]) -> list[dict[str, Any]]:
    """Execute the programs of `seeds` with a replay at every step."""
    runs = []
    with open_oracle() as oracle:
        for program in map(generate, seeds):
            source, plain = render(program, is_edited=True), render(program, is_plain=True)
            turns = oracle.finish(source, "replayed", [])
            if len(turns) > 1 and judge_turns(turns, plain).name == "same":
                unfinished = [
                    (each.entries, [*map(tuple, each.effects)], each.slow_waits, each.is_retrying)
                    for each in turns[:-1]
                ]
                runs.append({"source": source, "plain": plain, "turns": unfinished})
    return runs


def check_replays(_: Path, runs: list[dict[str, Any]]) -> Iterator[str]:
    with open_oracle() as oracle:
        for number, run in enumerate(runs):
            turns = [
                TurnResult(entries, [*map(Effect._make, effects)], slow_waits, None, is_retrying)
                for entries, effects, slow_waits, is_retrying in run["turns"]
            ]
            earlier = turns[: max(1, len(turns) * (number % 3 + 1) // 3)]
            mode = "replayed" if number % 2 else "calm"
            verdict = judge_turns(oracle.finish(run["source"], mode, earlier), run["plain"])
            if verdict.name != "same":
                yield f"run {number}, after turn {len(earlier)}: {verdict.reason}"
