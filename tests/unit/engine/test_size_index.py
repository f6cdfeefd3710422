"""Test the index that tracks how many bytes of log follow a given entry."""

from raft.engine.log.size_index import MIB, Marks


def test_they_say_behind_which_entry_so_many_mib_are():
    marks = Marks()
    for index in range(1, 101):
        marks.add(MIB // 2, index)
    marks.add(3 * MIB, 101)

    assert marks.before(1) == marks.before(3) == 101
    assert marks.before(5) == 98
    assert marks.before(53) == 2
    assert marks.before(54) == 0
