"""Shortens a leader's status that does not fit into a message between servers.

The items about voters are kept longest, and then the problems of non-voters.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from raft.ipc.node_internals import internals_of
from raft.node import Raft
from raft.status.findings import Finding, Kind
from raft.types import ServerID

_IDS_PER_FINDING = 16  # a finding takes about as much room as so many ids


def shorter_versions(node: Raft, name: str, status: Any) -> Iterator[Any]:
    """Yield the result of the status request `name`, and then ever shorter versions of it."""
    yield status
    members, leader = node.get_configuration().result(), internals_of(node).header.id
    nonvoters = {each.id for each in members.servers} - {each.id for each in members.voters()}
    step = f"For all of it, run this on the host of {leader}."
    note = Finding(Kind.OTHER, "The leader has shortened its report.", [step], servers=[])

    def cut(items: Iterable[Any], count: int, servers: Callable[[Any], Sequence[ServerID]]) -> Any:
        return sorted(items, key=lambda i: nonvoters.issuperset(servers(i) or [leader]))[:count]

    count = 2 * len(members.servers)
    while count:
        count = count * 3 // 4
        if name == "peers":
            yield cut(sorted(status, key=lambda i: not i["failures"]), count, lambda i: [i["id"]])
        elif name == "explain":
            yield [*status[:count], str(note)]
        elif name == "stats":  # a few of its texts list all members, and no tool reads these two
            yield status | {key: status[key][:count] for key in ("peers", "latest_configuration")}
        elif name == "health":
            found = sorted(map(Finding.from_fields, status["findings"]), key=lambda i: -i.is_fault)
            facts = status["servers"].items()
            yield status | {
                "findings": [i.to_fields() for i in (*cut(found, count, Finding.affected), note)],
                "servers": dict(cut(facts, count, lambda i: i[:1])),
                "silent": cut(status.get("silent", ()), _IDS_PER_FINDING * count, lambda i: [i]),
            }
