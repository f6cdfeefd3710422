"""Test what a wiped voter reports while it receives its first snapshot."""

import threading
from dataclasses import replace

import pytest

from raft.consensus.install_snapshot import SnapshotReceiver
from tests.integration.cli.hosts import WAIT_TIMEOUT
from tests.integration.stopped_hosts import hosts_after

pytestmark = pytest.mark.real_time


def test_a_wiped_voter_says_that_it_waits_for_the_leader(tmp_path, monkeypatch):
    has_begun, may_continue = threading.Event(), threading.Event()
    receive = SnapshotReceiver._receive

    def receive_slowly(*arguments):
        has_begun.set()
        may_continue.wait(WAIT_TIMEOUT)
        receive(*arguments)

    monkeypatch.setattr(SnapshotReceiver, "_receive", receive_slowly)
    with hosts_after("form, lose n3")(tmp_path) as hosts:
        for node in hosts.nodes.values():
            node.reload_config(replace(node.reloadable_config(), trailing_logs=0))
            hosts.write(node.stats()["server_id"])
            node.snapshot().result(WAIT_TIMEOUT)
        hosts.start("n3")
        try:
            assert has_begun.wait(WAIT_TIMEOUT)
            findings, stats = " ".join(hosts.nodes["n3"].explain()), hosts.nodes["n3"].stats()
        finally:
            may_continue.set()

    assert "no cluster" not in findings
    assert "the leader n" in findings
    assert stats["waits_for"] == ""
