"""Import rows through a follower of `raft serve`, while its cluster fails and is deployed."""

import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host, leader_of, wait_for

APP = """
import json

class Rows:
    def __init__(self):
        self.rows = []

    def apply(self, log):
        self.rows.append(int(log.data))
        return len(self.rows)

    def query(self, question):
        return self.rows

    def snapshot(self):
        return json.dumps(self.rows).encode()

    def restore(self, reader):
        self.rows = json.load(reader)
"""
BURST = 20  # rows between two pauses, which keep the import small


def start_cluster(stack):
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (folder / "rows.py").write_text(APP)
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text("s" * 32)
    names = "n1", "n2", "n3"
    members = ",".join(f"{name}={free_address()}" for name in names)
    variables = {"RAFT_APP": "rows:Rows", "RAFT_RELEASE": "v1", "SECRET_FILE": "secret"}
    variables["PYTHONPATH"] = f"{folder}:{ROOT}"
    return [stack.enter_context(Host(folder, i, members, "rows:Rows", **variables)) for i in names]


@pytest.mark.timeout(180)
def test_an_import_survives_a_killed_leader_a_restarted_node_and_a_deployment():
    futures, has_ended = [], threading.Event()

    def keep_importing():
        while not has_ended.wait(0.05):
            for _ in range(BURST):
                futures.append(client.apply(b"%d" % len(futures)))

    def await_new_rows():
        count = len(futures)
        wait_for(lambda: len(futures) > count and futures[count].done(), "a new row")

    def restart(host, end, **variables):
        await_new_rows()
        end(host)
        host.start(**variables)
        host.until(RaftClient.is_ready, "readiness")

    with ExitStack() as stack:
        hosts = start_cluster(stack)
        leader = wait_for(lambda: leader_of(hosts), "a leader")
        own, other = (each for each in hosts if each is not leader)
        client = stack.enter_context(RaftClient(own.address))
        importer = stack.enter_context(ThreadPoolExecutor()).submit(keep_importing)
        stack.callback(has_ended.set)

        restart(leader, Host.kill)
        restart(own, Host.kill)
        for host in own, leader, other:
            restart(host, Host.stop, RAFT_RELEASE="v2")
        await_new_rows()
        has_ended.set()
        importer.result()

        assert [each.result(WAIT_TIMEOUT) for each in futures] == list(range(1, len(futures) + 1))
        assert client.query(b"", WAIT_TIMEOUT) == list(range(len(futures)))
