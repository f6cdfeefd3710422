"""Run the example programs in the manual that no other test covers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from flask import Flask

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.testing import Cluster

DOCS = Path(__file__).parents[3] / "docs"


def run(page: str, word: str, **known):
    """Run the program of a page that has a word; return what it defines."""
    programs = re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (program,) = [each for each in programs if word in each]
    exec(program, known)
    return known


def test_the_test_with_a_cluster_passes():
    run("testing.md", "Cluster(3)")["test_a_command_survives_its_leader"]()


def test_the_state_machine_with_a_version_applies_its_new_command():
    with Cluster(1, make_fsm=run("state-machines.md", "use_version")["Shop"]) as cluster:
        node = cluster.leader().node

        assert [node.call(each) for each in (b"buy", b"buy", b"refund")] == [1, 2, 1]


@pytest.mark.parametrize(("is_admin", "status"), [(True, 200), (False, 403)])
def test_the_mounted_page_asks_the_application_who_is_an_operator(tmp_path, is_admin, status):
    address, app = f"unix://{tmp_path}/raft.sock", Flask("shop")
    with Cluster(1) as one, Endpoint(one.leader().node, address), RaftClient(address) as client:
        run("web.md", "make_page", app=app, cluster=client, is_admin=lambda _: is_admin)

        assert app.test_client().get("/cluster/").status_code == status
