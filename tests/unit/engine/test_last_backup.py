"""Test that a missing backup is reported, whatever the clocks of other servers say."""

import pytest

from raft.testing.script import ScriptedNode
from tests.unit.engine.cores import explain


def hear_of_backups(node, *ages):
    for age in ages:
        node.core.last_backup.merge(node.runtime.wall_time_ns() // 10**9 - age)
    node.runtime.run()


@pytest.mark.parametrize(
    ("ages", "since"),
    [
        ([], "yet"),
        ([200], "for more"),
        ([50], None),
        ([50, 200], None),
        ([200, -3600], "for more"),
        ([-3600, 50], None),
    ],
)
def test_the_latest_plausible_time_counts_even_after_a_restart(ages, since):
    node = ScriptedNode(config={"max_backup_age": 100})
    hear_of_backups(node, *ages)
    for each in (node, node.restarted()):
        assert (
            f"The cluster has had no backup {since or ''}" in " ".join(explain(each.core))
        ) == bool(since)


def test_a_time_is_written_once_however_many_heartbeats_carry_it():
    node, writes = ScriptedNode(), []
    submit = node.core.disk.submit
    node.core.disk.submit = lambda *write: writes.append(submit(*write))
    hear_of_backups(node, 50, 50)
    hear_of_backups(node, 50)
    assert len(writes) == 1
