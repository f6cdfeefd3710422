"""Test that a service's limit on inbound connections follows its limit on descriptors."""

from contextlib import closing

import pytest

from examples.ports import free_address
from raft.service.environment import open_transport


@pytest.mark.parametrize(("files", "limit"), [(0, 256), (1024, 256), (4096, 512), (2**19, 1024)])
def test_a_service_accepts_as_many_peers_as_its_descriptors_allow(
    tmp_path, monkeypatch, files, limit
):
    monkeypatch.setattr("raft.util.system.open_file_limit", lambda: files)
    address = free_address()

    with closing(open_transport({"RAFT_LISTEN": address}, address)) as transport:
        assert transport._listener._max_inbound == limit
