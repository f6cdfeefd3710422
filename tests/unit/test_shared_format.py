"""The bytes and names of `raft.shared` that a node knows even without the shared primitives."""

import pytest

from raft.encoding.shared_format import (
    VERSION_ENTRY_DATA,
    describe_shared_version,
    shared_version_of,
)
from raft.encoding.values import dump_value
from raft.sessions import SHARED_STATE_MAGIC


def test_the_version_entry_looks_like_a_command_of_the_first_version():
    assert SHARED_STATE_MAGIC + dump_value(["version"]) == VERSION_ENTRY_DATA


@pytest.mark.parametrize(
    ("command", "version"),
    [
        (SHARED_STATE_MAGIC + b"x", 1),
        (b"\0raft.shared 12\nx", 12),
        (b"\0raft.shared 12", 0),
        (b"x" + SHARED_STATE_MAGIC, 0),
        (b"", 0),
    ],
)
def test_only_a_leading_mark_gives_a_command_a_version(command, version):
    assert shared_version_of(command) == version


def test_messages_name_the_version_unless_it_is_the_first():
    assert describe_shared_version(1) == "raft.shared"
    assert describe_shared_version(2) == "version 2 of raft.shared"
