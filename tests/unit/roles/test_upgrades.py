"""Test which version entries a leader appends, and that a restore lowers no fencing token."""

import pytest

from raft.engine.versions.tracker import Versions, parse_version_entry
from raft.engine.versions.upgrades import Upgrades
from raft.sessions import OPERATION_PREFIX
from tests.unit.fake_node import Fake, FakeCore
from tests.unit.roles.mixed_versions import program

NOW = 5000  # microseconds, the unit of tokens


def shared(version):
    return b"\0raft.shared %d\n" % version


class Cluster(FakeCore):
    """Its state uses version `used` of `raft.shared`, and its voters consent up to `known`."""

    def __init__(self, used=0, known=3):
        super().__init__()
        self.hard_state, self.required_shared_version, self.known = Fake(term=1), 0, known
        self.features.sql, self.features.supported = None, Versions(True, 3)
        self.features.in_use = lambda: Versions(True, used)
        self.features.shared_fsm = Fake(
            highest_token=lambda unapplied: 100 + unapplied,
            extra_tokens=lambda data: 50 * (data == b"7/1"),
            behind_restore=lambda token, _: shared(2) + b"%d" % token,
        )
        self.raft_log.cached = lambda index: self.raft_log.logs[index - 1]
        self.upgrades = Upgrades(self, 9, self.others, Fake(now=lambda: NOW * 1000), self.dispatch)
        self.upgrades.consent = Fake(
            find_objection=lambda needed: "too old" * (needed.shared > self.known),
            plan_restore_check=lambda: str,
        )

    def admit(self, command, sender=None):
        return self.upgrades.admit_command(sender, OPERATION_PREFIX, command)

    def restore(self):
        self.appended.clear()
        _, finish = self.upgrades.plan_restore("backup")
        finish()

    def entries(self):
        return [
            log.data if log.data.startswith(shared(2)) else parse_version_entry(log).shared
            for log in self.appended
        ]


def test_a_version_is_activated_once_at_its_first_use():
    cluster = Cluster()
    assert not any(map(cluster.admit, [b"x", shared(2), shared(2), shared(1), shared(3)]))
    assert cluster.entries() == [2, 3]


def test_a_version_in_use_needs_no_consent_and_is_marked_once_per_term():
    cluster = Cluster(used=3, known=0)
    assert cluster.admit(shared(3)) == cluster.admit(shared(3)) == ""
    assert cluster.entries() == [1]


def test_a_version_is_not_taken_as_used_while_an_unapplied_restore_could_lower_it():
    cluster = Cluster(used=3, known=1)
    cluster.state.applied_index -= 1
    assert (cluster.admit(shared(3)), cluster.entries()) == ("too old", [])


@pytest.mark.parametrize("version", [0, 3])
def test_a_command_is_plain_data_unless_the_leader_or_its_sender_has_the_shared_parts(version):
    cluster = Cluster(known=0)
    cluster.features.shared_fsm = None
    assert bool(cluster.admit(shared(1), program("n2", version).report.program)) == bool(version)


@pytest.mark.parametrize(
    ("seconds", "known", "blocker"), [(599, 1, "too old"), (601, 1, ""), (0, 3, "")]
)
def test_a_rejection_is_reported_until_its_cause_ends_or_it_is_old(seconds, known, blocker):
    cluster = Cluster(known=1)
    cluster.admit(shared(3))
    cluster.runtime.advance(seconds)
    for cluster.known in (known, 1):
        cluster.upgrades.on_tick()
        assert cluster.activation_blocker == blocker


def test_the_highest_rejected_version_that_the_leader_knows_is_reported_as_required():
    cluster = Cluster(known=1)
    assert all(cluster.admit(shared(version)) for version in (3, 2, 4))
    assert cluster.required_shared_version == 3


def test_a_database_without_a_schema_refuses_only_the_applications_commands():
    cluster = Cluster()
    cluster.upgrades.sql = Fake(refusal=lambda: "no schema")
    assert (cluster.admit(b"x"), cluster.admit(shared(1))) == ("no schema", "")


@pytest.mark.parametrize(("applied", "token"), [(9, 100), (7, 102), (6, NOW + 3 + 50)])
def test_tokens_after_a_restore_exceed_those_that_unapplied_entries_may_issue(applied, token):
    cluster = Cluster()
    cluster.state.applied_index = applied
    cluster.restore()
    assert cluster.entries() == [2, shared(2) + b"%d" % token]


def test_a_version_from_before_a_restore_needs_consent_again(caplog):
    cluster = Cluster()
    cluster.admit(shared(2))
    cluster.known = 1
    cluster.restore()
    assert cluster.entries() == []
    assert "tokens may decrease" in caplog.text


@pytest.mark.parametrize("source", ["import", "backup"])
def test_a_database_takes_part_in_both_steps_of_a_restore(source):
    cluster, steps = Cluster(), []
    cluster.upgrades.sql = Fake(
        plan_restore=lambda is_import: (
            lambda: "bad data" * is_import,
            lambda: steps.append("forget"),
        ),
        on_tick=lambda: steps.append("migrate"),
        refusal=str,
    )
    check, finish = cluster.upgrades.plan_restore(source)
    assert bool(check()) == (source == "import")
    finish()
    assert steps == ["forget", "migrate"]
