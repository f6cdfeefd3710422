"""Test the figures in the Raft thesis, and its safety claims that involve several steps.

The other claims are tested next to the rule that implements them. Search for the section, such as
"section 5.2", in `tests/unit/engine` and `tests/unit/roles`.

These tests run one node with scripted peers. Randomized cluster simulations check the same
properties from the outside: see `tests/faults/simulation` and `raft.testing.invariants`.
"""

import pytest

from raft.consensus.leader import Leader
from raft.consensus.state import HardState
from raft.messages import AppendEntriesRequest, AppendEntriesResponse
from raft.testing.script import ScriptedNode, entries, header, servers
from raft.types import EntryID
from tests.votes import vote

FIVE = servers("s1", "s2", "s3", "s4", "s5")


def follower(*terms, term=None, **more):
    """A node whose log has these terms from index 2 on, behind a configuration of term 1."""
    hard_state = HardState(term) if term else None
    return ScriptedNode(log=entries(2, terms=terms), hard_state=hard_state, **more)


def append(term, prev, logs=(), commit=0, leader="n2"):
    return AppendEntriesRequest(header(leader), term, *prev, tuple(logs), commit)


def stored_terms(node):
    return [term for _, term in node.stored()]


class Leadership:
    """A leader of a term, whose peers acknowledge what the test lets them.

    `storing` names the peers that acknowledge entries now, `upto` the last index that they do.
    """

    def __init__(self, term, log, configuration=FIVE):
        self.node = ScriptedNode(
            configuration=configuration,
            log=log,
            local_id="s1",
            hard_state=HardState(term, "s1", "s1:1"),
            config={"max_append_entries": 1, "leader_lease_timeout": 0.1},
        )
        self.term, self.storing, self.upto = term, set(), 0
        self.node.transport.has_pipelines = False
        self.node.transport.respond = self._respond
        self.role = self.node.start(Leader)

    def _respond(self, call):
        request = call.request
        if not request.is_heartbeat():
            last = request.prev_log_index + len(request.entries)
            if call.server_id not in self.storing or last > self.upto:
                return None
        return AppendEntriesResponse(header(call.server_id), self.term, 0, success=True)

    def store(self, *peers, upto):
        """Have these peers, and no others, acknowledge entries up to an index."""
        self.storing, self.upto = set(peers), upto
        for call in self.node.transport.open_calls(AppendEntriesRequest):
            result = self._respond(call)
            if result is not None:
                call.answer(result)
        self.node.runtime.run()

    @property
    def commit_index(self):
        return self.node.core.state.commit_index


# ---- 5.3: log matching ----


# The logs of Figure 3.6, behind one more entry of term 1: the configuration.
FIGURE_3_6_LEADER = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
FIGURE_3_6 = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


@pytest.mark.parametrize("terms", FIGURE_3_6.values(), ids=FIGURE_3_6.keys())
def test_5_3_any_log_of_the_figure_becomes_the_leaders(terms):
    """Covers PAP-26 of tests/scenarios.md. See section 5.3, Figure 3.6 (Figure 7 of the paper)."""
    node = follower(*terms, term=8)
    leader_log = [(1, 1), *((i, t) for i, t in enumerate(FIGURE_3_6_LEADER, 2)), (12, 8)]
    index = len(leader_log)

    while True:
        missing = [log for i, t in leader_log[index:] for log in entries(i, terms=(t,))]
        asked = node.ask(append(8, leader_log[index - 1], missing))
        if asked.response.success:
            break
        index -= 1

    assert node.stored() == leader_log


def test_5_3_a_leader_never_overwrites_or_deletes_its_own_entries():
    """Section 5.3, leader append-only: also those of earlier terms and those nobody else has."""
    leadership = Leadership(9, entries(2, terms=(1, 2, 2, 7)))
    before = leadership.node.stored()
    leadership.node.store.writes.clear()

    leadership.node.apply(b"x")
    leadership.store("s2", "s3", upto=99)
    leadership.node.deliver(append(8, (1, 1), entries(2, terms=(8,)), leader="s4"))
    leadership.node.deliver(append(9, (1, 1), entries(2, terms=(9,)), leader="s5"))

    assert leadership.node.stored()[: len(before)] == before
    assert not [w for w in leadership.node.store.writes if w.startswith(("delete", "replace"))]


# ---- 5.4.2: entries of earlier terms ----


@pytest.mark.parametrize(("upto", "committed"), [(1, 0), (2, 0), (3, 0), (4, 4)])
def test_5_4_2_only_entries_of_the_own_term_commit_by_counting(upto, committed):
    """PAP-29, ETC-43, ETC-44: section 5.4.2; the entry of the own term is the no-op, at 4."""
    leadership = Leadership(3, entries(2, terms=(1, 2)), servers("s1", "s2", "s3"))

    leadership.store("s2", upto=upto)

    assert leadership.commit_index == committed


def test_5_4_2_figure_3_7():
    """Section 5.4.2, Figure 3.7: an entry of term 2 that a majority holds may still be lost.

    (a) s1 leads term 2 and gives its entry, here at 2, to s2 alone. (b) s5 leads term 3 with
    another entry there. (c) s1 leads term 4 and gives the old entry to s3: a majority has it.
    """
    leadership = Leadership(4, entries(2, terms=(2,)))
    leadership.store("s2", "s3", upto=2)

    held = sorted(leadership.role.commitment.match_indexes().values(), reverse=True)
    assert held[2] == 2, "three of five have the entry of term 2"
    assert leadership.commit_index == 0, "and it is not committed"

    # (d) So s5, elected by s2, s3 and s4, whose logs end in term 2 at the latest, may replace it.
    s3 = follower(2, term=4, configuration=FIVE, local_id="s3")
    assert s3.ask(vote(5, "s5", EntryID(3, 2))).response.granted
    assert s3.ask(append(5, (1, 1), entries(2, terms=(3,)), leader="s5")).response.success
    assert stored_terms(s3) == [1, 3]


def test_5_4_2_figure_3_7_with_an_entry_of_the_own_term():
    """Section 5.4.2, Figure 3.7 (e): with an entry of term 4 on a majority s5 cannot win."""
    leadership = Leadership(4, entries(2, terms=(2,)))

    leadership.store("s2", "s3", upto=3)

    assert leadership.commit_index == 3
    s3 = follower(2, 4, term=4, configuration=FIVE, local_id="s3")
    assert not s3.ask(vote(5, "s5", EntryID(3, 2))).response.granted
