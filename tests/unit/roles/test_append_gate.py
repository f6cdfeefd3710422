"""Test each cell of the table in `append_gate.py`, on a leader that has one obstacle."""

import pytest

from raft.consensus.inbox_messages import Apply
from raft.errors import NotAppliedError
from raft.messages import ForwardRequest
from raft.testing.script import header
from raft.types import ChangeKind, LogType
from tests.unit.roles.fixtures import NOOP, TERM, LeaderHarness

TICK = 0.03
ERROR = NotAppliedError("the obstacle")
COLUMNS = ("local", "forwarded", "changes", "releases", "versions", "timers")
TABLE = {
    "none": "- - - - - -",
    "transfer": "fail refused fail wait wait wait",
    "restore": "fail refused fail wait wait wait",
    "caretaker": "fail refused fail wait wait wait",
    "unhealthy": "fail refused - - - -",
    "switch": "wait refused - - wait wait",
    "migration": "wait refused - wait - wait",
}


def cells(column):
    rows = [(name, row.split()[COLUMNS.index(column)]) for name, row in TABLE.items()]
    return pytest.mark.parametrize(("obstacle", "effect"), rows)


class Obstructed(LeaderHarness):
    """A leader whose components report the obstacles that a test names."""

    def __init__(self, *obstacles):
        super().__init__(storing=["n2", "n3"])
        self.obstacles, self.gate = set(obstacles), self.leader.hooks.gate
        self.gate.transfers.rejection = self._during("transfer", ERROR, None)
        self.gate.restores.rejection = self._during("restore", ERROR, None)
        self.gate.caretaker.rejection = self._during("caretaker", ERROR, None)
        self.gate.health.rejection = self._during("unhealthy", ERROR, None)
        self.gate.deployments.is_holding = self._during("switch", True, False)
        self.core.features.release.is_used = True
        self.gate.upgrades.is_holding = self._during("migration", True, False)
        self.gate.upgrades.schema_rejection = self._during("no schema", ERROR, None)

    def _during(self, obstacle, value, otherwise):
        return lambda: value if obstacle in self.obstacles else otherwise

    def forward(self, term=TERM):
        request = ForwardRequest(header("n2"), ((b"call/n2/1", b"x"),), term)
        asked = self.node.deliver(request)
        self.runtime.advance(TICK)
        return asked.response

    def has_appended(self):
        return self.core.raft_log.last_index() > NOOP

    def end_obstacles(self):
        self.obstacles.clear()
        self.runtime.advance(TICK)


def outcome(future):
    return {"None": "-", str(ERROR): "fail"}[str(future.error(0))] if future.done() else "wait"


@cells("local")
def test_a_local_command_passes_fails_or_waits_for_the_end_of_the_obstacle(obstacle, effect):
    led = Obstructed(obstacle)
    command = led.node.apply(b"x")
    led.runtime.advance(TICK)
    assert (outcome(command), led.has_appended()) == (effect, effect == "-")

    led.end_obstacles()
    assert led.node.fsm.commands().count(b"x") == (effect != "fail")


@cells("forwarded")
def test_a_forwarded_command_is_refused_during_any_obstacle(obstacle, effect):
    led = Obstructed(obstacle)
    response = led.forward()
    led.end_obstacles()
    assert bool(response.reason) == (effect == "refused")
    assert bool(response.first_index) == led.has_appended() == (effect == "-")


@cells("changes")
def test_a_membership_change_fails_only_if_no_entry_may_be_appended(obstacle, effect):
    led = Obstructed(obstacle)
    change = led.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1")
    assert (outcome(change), led.has_appended()) == (effect, effect == "-")


@cells("changes")
def test_a_transfer_fails_only_if_no_entry_may_be_appended(obstacle, effect):
    led = Obstructed(obstacle)
    transfer = led.transfer("n2", "n2:1")
    expected = ("fail", "") if effect == "fail" else ("wait", "n2")
    assert (outcome(transfer), led.leader.transfers.target()) == expected


@cells("releases")
def test_release_entries_wait_as_the_table_says(obstacle, effect):
    assert Obstructed(obstacle).gate.blocks_release_entries() == (effect == "wait")


@cells("versions")
def test_version_entries_wait_as_the_table_says(obstacle, effect):
    led, turns = Obstructed(obstacle), set()
    led.leader.hooks.upgrades.on_tick = lambda: turns.add("versions")
    led.leader.hooks.frozen_clock.on_tick = lambda: turns.add("clock")
    led.leader.hooks.frozen_clock.sync = lambda: turns.add("clock of a read") or 0
    led.read()
    led.runtime.advance(TICK)
    assert turns == (set() if effect == "wait" else {"versions", "clock", "clock of a read"})


@cells("timers")
def test_timers_and_comparisons_wait_as_the_table_says(obstacle, effect):
    led, refused = Obstructed(obstacle), {}
    led.leader.hooks.timers.on_tick = lambda is_refused: refused.update(timers=is_refused)
    led.leader.hooks.results.on_tick = lambda _, is_refused: refused.update(results=is_refused)
    led.runtime.advance(TICK)
    assert refused == {"timers": effect == "wait", "results": effect == "wait"}


def test_a_first_migration_and_a_switch_do_not_wait_for_each_other():
    assert not Obstructed("switch", "migration").gate.blocks_release_entries()


@pytest.mark.parametrize(("label", "waits"), [("", True), ("a", False)])
def test_only_the_first_release_waits_while_a_backup_is_copied(label, waits):
    gate = Obstructed().gate
    gate.restores.is_in_progress, gate.deployments._label = lambda: True, label
    assert gate.blocks_release_entries() == waits


def test_a_command_waits_through_the_transfer_of_a_switch():
    assert outcome(Obstructed("switch", "transfer").node.apply(b"x")) == "wait"


def test_a_command_fails_while_the_database_has_no_schema():
    assert outcome(Obstructed("no schema").node.apply(b"x")) == "fail"


def test_no_command_overtakes_one_that_still_waits():
    led = Obstructed("switch")
    led.node.apply(b"first")
    led.obstacles.clear()
    assert not led.gate.admit([Apply(LogType.COMMAND, b"second")])

    led.runtime.advance(TICK)
    assert led.node.fsm.commands()[1:] == [b"first", b"second"]


def test_a_held_command_that_has_failed_is_never_appended():
    led = Obstructed("switch")
    command = led.node.apply(b"x")
    led.gate.fail_held(ERROR)
    led.end_obstacles()
    assert (outcome(command), led.has_appended()) == ("fail", False)


@pytest.mark.parametrize("term", [0, TERM - 1, TERM, TERM + 1])
def test_a_forwarded_command_that_names_a_term_is_appended_in_no_other(term):
    led = Obstructed()
    led.forward(term)
    assert led.has_appended() == (term in (0, TERM))


@pytest.mark.parametrize(
    ("obstacle", "text"),
    [
        ("restore", "the obstacle"),
        ("unhealthy", "the obstacle"),
        ("switch", "switching releases"),
        ("migration", "migration"),
        ("no schema", "no schema"),
    ],
)
def test_the_leader_publishes_an_obstacle_until_it_ends(obstacle, text):
    led = Obstructed(obstacle)
    led.runtime.advance(TICK)
    assert text in led.leader.hooks.write_obstacle

    led.obstacles.clear()
    led.verify()
    assert led.leader.hooks.write_obstacle == ""


def test_the_most_lasting_obstacle_is_described():
    led = Obstructed()
    led.transfer("n2", "n2:1")
    assert "leadership to n2" in led.gate.describe_obstacle(has_committed=True)
    assert "not committed" in led.gate.describe_obstacle(has_committed=False)
    led.gate.caretaker.is_active = True
    assert "cannot apply" in led.gate.describe_obstacle(has_committed=False)
