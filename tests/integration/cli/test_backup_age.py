"""Test that backups hold every acknowledged write, and that all servers know their age."""

import io
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from raft import SnapshotError
from raft.backup import open_backup, record_backup, save_backup
from raft.cli.admin import EXIT_FAILED, EXIT_NO_LEADER, EXIT_UNHEALTHY
from raft.client import RaftClient
from raft.contrib.web import make_page
from raft.engine.diagnostics.gauges import Gauges
from raft.metrics import InmemSink
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
HOUR = 3600


def content(path):
    with open_backup(path) as (_, reader):
        return reader.read().decode(errors="replace")


def age(node):
    seconds = node.stats()["last_backup_seconds"]
    return None if seconds == "never" else int(seconds)


def pretend_backup(node, hours_ago):
    record_backup(node, int(time.time()) - hours_ago * HOUR)


def by_command(hosts, name):
    assert hosts.run(name, "raft backup new.raft")[0] == 0


def by_client(hosts, name):
    hosts.log_in(name)
    with RaftClient(hosts.socket(name)) as client:
        client.save_backup("new.raft")


def by_node(hosts, name):
    save_backup(hosts.nodes[name], "new.raft")


@pytest.mark.parametrize("back_up", [by_command, by_client, by_node])
def test_a_backup_on_a_lagging_follower_has_every_write_and_counts_everywhere(
    hosts, back_up, monkeypatch
):
    monkeypatch.setattr("raft.backup._CATCH_UP_ELECTION_TIMEOUTS", 100)
    hosts.form()
    late = hosts.followers()[0]
    hosts.stop(late)
    row = hosts.write()
    hosts.start(late)

    back_up(hosts, late)

    assert f'"{row}"' in content("new.raft")
    wait_for(lambda: None not in map(age, hosts.nodes.values()), WAIT_TIMEOUT)


def test_without_a_majority_only_the_command_saves_a_backup_and_only_to_a_new_file(hosts):
    hosts.form()
    hosts.stop("n2", "n3")
    wait_for(lambda: not hosts.nodes["n1"].leader_with_id()[1], WAIT_TIMEOUT)

    status, output = hosts.run("n1", "raft backup --quiet new.raft")
    assert (status, "may be stale" in output) == (EXIT_NO_LEADER, True)
    assert '"row 0"' in content("new.raft")
    assert age(hosts.nodes["n1"]) is None

    Path("new.raft").write_bytes(b"a good backup")
    status, output = hosts.run("n1", "raft backup new.raft")
    assert (status, "name a new file" in output) == (EXIT_FAILED, True)
    for back_up in by_client, by_node:
        with pytest.raises(SnapshotError, match="no majority has confirmed"):
            back_up(hosts, "n1")
    assert Path("new.raft").read_bytes() == b"a good backup"


def test_a_backup_that_the_client_cannot_finish_does_not_count(hosts):
    class FullAtTheEnd(io.BytesIO):
        def write(self, data):
            if b"meta.json" in data:
                raise OSError("No space left on device")
            return super().write(data)

    hosts.form(1)

    with RaftClient(hosts.socket("n1")) as client, pytest.raises(SnapshotError):
        client.save_backup(FullAtTheEnd())

    assert "last backup: never" in hosts.succeed("n1", "raft status")


def test_the_age_survives_restarts_and_reaches_a_server_that_was_down(hosts):
    hosts.form()
    hosts.stop("n3")
    pretend_backup(hosts.nodes["n1"], hours_ago=5)
    wait_for(lambda: age(hosts.nodes["n2"]), WAIT_TIMEOUT)
    hosts.stop("n1", "n2")

    hosts.start("n2", "n3")

    hosts.read("n3", "last backup: 5 h ago", "raft status")


def test_a_time_from_a_wrong_clock_hides_nothing(hosts):
    hosts.form(1)
    node = hosts.nodes["n1"]

    pretend_backup(node, hours_ago=-1000)
    assert age(node) is None
    pretend_backup(node, hours_ago=3)
    pretend_backup(node, hours_ago=9)

    assert age(node) // HOUR == 3


def test_status_the_page_and_a_metric_show_the_age(hosts):
    sink = InmemSink()
    hosts.config = replace(hosts.config, metrics=sink)
    hosts.form(1)
    core = hosts.nodes["n1"]._core
    pretend_backup(hosts.nodes["n1"], hours_ago=3)

    hosts.log_in("n1")
    Gauges(core, core.metrics)._report()
    with RaftClient(hosts.socket("n1")) as client:
        visitor = make_page(client, token="a token of operators").test_client()
        form = {"token": "a token of operators"}
        visitor.post("/login", data=form, headers={"Origin": "http://localhost"})
        page = visitor.get("/").text

    assert json.loads(hosts.succeed("n1", "raft status --json"))["last_backup_seconds"] // HOUR == 3
    assert "The last backup is 3 h old" in page
    gauges = {key: value for each in sink.intervals() for key, value in each.gauges.items()}
    assert gauges["raft.backup.age", ()] // (1000 * HOUR) == 3


def test_doctor_complains_once_when_the_last_backup_exceeds_the_limit(hosts):
    hosts.config = replace(hosts.config, max_backup_age=2 * HOUR)
    hosts.form()
    name = hosts.followers()[0]

    assert hosts.read(name, "no backup yet").count("no backup") == 1
    pretend_backup(hosts.nodes[name], hours_ago=3)
    hosts.until(
        name,
        "raft doctor",
        lambda status, text: status == EXIT_UNHEALTHY and "for more than 2 h" in text,
    )
    pretend_backup(hosts.nodes[name], hours_ago=1)
    hosts.succeed(name, "raft doctor")


def test_the_recipe_fetches_a_backup_from_a_host_that_is_up_and_keeps_48(hosts):
    hosts.form(1)
    script = (ROOT / "examples/deploy/fetch-backup").read_text().replace("/srv/backups", "backups")
    script = script.replace("/srv/shop/.venv/bin/raft", f"{sys.executable} -m raft")
    script = script.replace("/run/shop/raft.sock", hosts.socket("n1"))
    # This function replaces the program. It runs the command here, and only for the second host.
    ssh = 'ssh() { [ "$1" = "$UP" ] || { echo half; return 255; }; shift; "$@"; }\n'
    folder = Path("backups")
    folder.mkdir()
    old = [folder / f"shop-2020-01-01T0000{number:02}.raft" for number in range(48)]
    for path in old:
        path.touch()

    def run(host):
        variables = os.environ | {"UP": host, "PYTHONPATH": str(ROOT)}
        return subprocess.run(["sh", "-c", ssh + script], env=variables, timeout=60).returncode

    assert run("nobody") == 1
    assert sorted(folder.glob("*.raft")) == old
    assert run("shop@10.0.0.2") == 0

    *kept, new = sorted(folder.iterdir())
    assert kept == old[1:]
    assert '"row 0"' in content(new)
    assert age(hosts.nodes["n1"]) is not None
