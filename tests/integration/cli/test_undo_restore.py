"""The file that undoes a restore has every acknowledged write, or the command says otherwise."""

import json
import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from raft import RaftClient, SnapshotError
from raft.backup import open_backup, restore_backup
from raft.ipc.restore_upload import RestoreUpload
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture
def during_upload(hosts, monkeypatch):
    """Return a list of functions, each of which runs once before an upload ends."""
    finish, actions = RestoreUpload.finish, [hosts.write]

    def act_and_finish(upload):
        while actions:
            actions.pop(0)()
        finish(upload)

    monkeypatch.setattr(RestoreUpload, "finish", act_and_finish)
    return actions


def begin(hosts):
    """Form a cluster without spurious elections, and write before and after a backup."""
    timeouts = dict.fromkeys(("heartbeat_timeout", "election_timeout", "leader_lease_timeout"), 1.0)
    hosts.config = replace(hosts.config, **timeouts)
    hosts.form()
    hosts.succeed("n1", "raft backup wrong.raft")
    hosts.write()


def rows(hosts):
    return hosts.nodes[hosts.leader()].query(b"", WAIT_TIMEOUT)


def fail(_):
    raise ValueError("broken")


@pytest.mark.usefixtures("during_upload")
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_undo_has_the_writes_that_arrive_during_the_upload(hosts, role):
    begin(hosts)
    host = hosts.leader() if role == "leader" else hosts.followers()[0]
    hosts.acknowledged.append("x" * 200_000)  # several messages between servers
    hosts.nodes[host].call(hosts.acknowledged[-1].encode(), WAIT_TIMEOUT)

    report = json.loads(hosts.run(host, "raft restore wrong.raft --json")[1])
    assert (rows(hosts), report["kept_may_lack_writes"]) == (["row 0"], False)

    hosts.succeed(host, f"raft restore {report['kept']}")
    assert rows(hosts) == hosts.acknowledged


def test_the_leader_keeps_the_states_before_its_last_three_restores(hosts):
    begin(hosts)
    leader = hosts.leader()

    for _ in range(4):
        last = hosts.write()
        restore_backup(hosts.nodes[leader], "wrong.raft")

    kept = sorted(Path(leader).glob("before-switch/restore-*"))
    assert len(kept) == 3
    restore_backup(hosts.nodes[leader], kept[-1])
    assert rows(hosts) == ["row 0", last]


def test_the_command_says_what_the_file_lacks(hosts, during_upload, monkeypatch):
    during_upload.append(lambda: monkeypatch.setattr(Ledger, "snapshot", fail))
    begin(hosts)

    status, output = hosts.run(hosts.followers()[0], "raft restore wrong.raft --quiet")

    assert (status, rows(hosts)) == (0, ["row 0"])
    with open_backup(re.search(r"before-\S+\.raft", output)[0]) as (meta, _):
        assert f"ends at entry {meta.index}, and lacks any writes" in output


def test_a_state_that_cannot_be_saved_is_replaced_only_with_yes(hosts, monkeypatch):
    begin(hosts)
    monkeypatch.setattr(Ledger, "snapshot", fail)

    assert "Add --yes" in hosts.run("n1", "raft restore wrong.raft")[1]
    assert rows(hosts) == hosts.acknowledged

    assert "was not saved" in hosts.succeed("n1", "raft restore wrong.raft --yes")
    assert rows(hosts) == ["row 0"]


def test_a_function_refuses_to_replace_a_state_that_cannot_be_saved(hosts, monkeypatch):
    begin(hosts)
    monkeypatch.setattr(Ledger, "snapshot", fail)

    with RaftClient(hosts.socket(hosts.followers()[0])) as client:
        for restore in client.restore_backup, partial(restore_backup, hosts.nodes[hosts.leader()]):
            with pytest.raises(SnapshotError, match="nothing was replaced"):
                restore("wrong.raft")
            hosts.write()

    assert rows(hosts) == hosts.acknowledged
