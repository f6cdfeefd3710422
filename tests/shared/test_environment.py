"""The environment variables of `raft.shared:make_node`."""

from __future__ import annotations

from pathlib import Path

import pytest

from raft.errors import InvalidConfigError
from raft.shared import make_node


@pytest.mark.parametrize("last", ["n2=127.0.0.1:7003", " n2 = 127.0.0.1:7002"])
def test_a_name_twice_in_members_is_refused(tmp_path: Path, last: str) -> None:
    """It was meant to be n3. A cluster of two would form, which survives no failure."""
    members = f"n1=127.0.0.1:7001,n2=127.0.0.1:7002,{last}"

    with pytest.raises(InvalidConfigError, match="MEMBERS has n2 twice, at "):
        make_node({"HOST": "n1", "MEMBERS": members, "FOLDER": f"{tmp_path}/n1"})

    assert list(tmp_path.iterdir()) == []
