"""Read on every server of a mixed cluster, under a leader of each kind."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from tests.faults.torture.servers import ServerProcess, World

KEY = "k"
WAIT_TIMEOUT = 30.0  # seconds


class Reads(NamedTuple):
    """The value that a leader has acknowledged, and each server's answer to a later read."""

    leader: ServerProcess
    value: str
    answers: dict[ServerProcess, dict[str, Any]]


def read_under_each_leader(
    world: World, kind_of: Callable[[ServerProcess], object]
) -> Iterator[Reads]:
    """Yield the reads under one leader of each kind, which led throughout them."""
    values = map(str, count())

    def attempt(kind: object) -> Reads | None:
        if (leader := world.leader()) is None:
            return None
        if kind_of(leader) != kind:
            # A transfer could go back and forth between two servers of the same kind.
            leader.kill()
            world.wait_for("another leader", world.leader, WAIT_TIMEOUT)
            leader.start()
            return None
        before, value = _leadership(leader), next(values)
        if "ok" not in leader.ask({"do": "write", "key": KEY, "value": value}):
            return None
        answers = {each: each.ask({"do": "read", "key": KEY}) for each in world.servers.values()}
        is_same = _leadership(leader) == before and before[0] == "Leader"
        return Reads(leader, value, answers) if is_same else None

    for kind in dict.fromkeys(map(kind_of, world.servers.values())):
        yield world.wait_for(f"a leader of kind {kind}", partial(attempt, kind), WAIT_TIMEOUT)


def _leadership(server: ServerProcess) -> tuple[object, object]:
    status = server.ask({"do": "status"}).get("ok", {})
    return status.get("state"), status.get("term")
