"""Test that the benchmark commands in docs/performance.md select the systems that they name."""

from benchmarks.systems import NAMES, select


def test_a_whole_name_selects_only_that_system():
    assert select("ours") == ["ours"]


def test_a_part_of_a_name_selects_every_system_that_contains_it():
    assert select("ours,boltdb") == [
        "ours",
        "hashicorp/raft, boltdb",
        "hashicorp/raft, boltdb, 512 a message",
    ]


def test_an_empty_list_selects_all_systems():
    assert select("") == list(NAMES)
