"""Test the index that tracks how many bytes of log follow a given entry."""

from raft.consensus.storage.size_index import MIB, LogSizeIndex


def test_they_say_behind_which_entry_so_many_mib_are():
    marks = LogSizeIndex()
    for index in range(1, 101):
        marks.add(MIB // 2, index)
    marks.add(3 * MIB, 101)

    assert marks.index_before_last_mib(1) == marks.index_before_last_mib(3) == 101
    assert marks.index_before_last_mib(5) == 98
    assert marks.index_before_last_mib(53) == 2
    assert marks.index_before_last_mib(54) == 0
