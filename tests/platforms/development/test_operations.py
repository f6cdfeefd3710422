"""The other commands and features: each works, or fails at once with a clear error."""

import sys
import urllib.request
import zipfile
from contextlib import closing

import pytest

from raft import Config, RaftClient, open_node
from raft.shared import Shared
from raft.testing.fsm import RecordingFSM
from tests.platforms.development.project import (
    BINARY,
    CHECKOUT,
    IS_WINDOWS,
    TIMEOUT,
    Project,
    free_addresses,
)

pytestmark = pytest.mark.slow


def test_backups_are_restored_from_files_and_pipes(project: Project) -> None:
    node, client = project.serve("journal:Journal"), project.client()
    client.call(BINARY)
    project.raft("backup", "one.raft")
    project.raft("backup", "one.raft")  # replaces the file
    project.raft("inspect", "one.raft")
    client.call(b"second")
    piped = project.run("-m", "raft", "backup", "-")
    assert piped.returncode == 0, piped.stderr
    project.raft(
        "backup",
        "earlier.raft",
        "--before",
        client.stats()["last_log_index"],
        RAFT_APP="journal:Journal",
    )
    with zipfile.ZipFile(project.folder / "earlier.raft") as archive:
        assert BINARY in archive.read("state.bin")

    project.raft("restore", "one.raft")
    assert client.query(b"") == [BINARY]
    project.raft("restore", "-", stdin=piped.stdout)
    assert client.query(b"") == [BINARY, b"second"]
    node.stop()
    assert not list(project.folder.glob("*.tmp"))


def test_the_commands_that_show_a_node_work(project: Project) -> None:
    node = project.serve("journal:Journal")
    project.client().call(BINARY)
    for command in "ping", "history", "doctor", "snapshot", "log", "config get":
        project.raft(*command.split())
    watch = project.start("-m", "raft", "watch")
    watch.wait_for("dev")
    watch.stop()

    (address,) = free_addresses(1)
    web = project.start("-m", "raft", "web", "--listen", address, RAFT_WEB_TOKEN="t" * 16)
    web.wait_for(address)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/readyz", timeout=TIMEOUT) as response:
        assert response.status == 200
    web.stop()

    assert "running" in project.refusal("inspect", "data/dev")
    node.stop()
    assert "\r" not in project.raft("inspect", "data/dev", "--log")


def test_three_servers_with_tls_fail_over_and_one_is_recovered(project: Project) -> None:
    names = "n1", "n2", "n3"
    members = ",".join(map("=".join, zip(names, free_addresses(3), strict=True)))
    variables = {
        name: {
            "HOST": name,
            "MEMBERS": members,
            "FOLDER": str(project.folder / "data" / name),
            "RAFT_APP": "journal:Journal",
            "RAFT_SOCKET": f"{name}.sock",
            "RAFT_TLS": f"ca/servers/{name}",
            "RAFT_CONFIG": "trailing_logs=1",
        }
        for name in names
    }
    project.raft("certificates", "create", "ca")
    project.raft("certificates", "issue", "ca", *names)
    project.raft("certificates", "issue", "ca", "n1")  # replaces the files
    nodes = {name: project.serve(**variables[name]) for name in names}
    clients = {name: project.client(project.folder / f"{name}.sock") for name in names}
    assert clients["n1"].call(BINARY, timeout=TIMEOUT) == 1

    _, leader = clients["n1"].wait_for_leader(TIMEOUT)
    survivor, other = (name for name in names if name != leader)
    nodes[leader].kill()
    for _ in range(5):
        clients[survivor].call(BINARY, timeout=TIMEOUT)
    for name in survivor, other:
        clients[name].read_barrier(TIMEOUT).result()
        clients[name].snapshot()
    nodes[leader] = project.serve(**variables[leader])  # it needs the new leader's snapshot
    assert clients[leader].query(b"", timeout=TIMEOUT) == [BINARY] * 6
    project.raft("transfer", **variables[clients[leader].wait_for_leader(TIMEOUT)[1]])

    nodes[survivor].stop()
    for name in leader, other:
        nodes[name].kill()
    project.raft("recover", "--yes", **variables[survivor])
    project.serve(**variables[survivor])
    assert clients[survivor].call(b"alone", timeout=TIMEOUT) == 7


def test_a_remote_client_reaches_a_server_that_has_a_secret(project: Project) -> None:
    address, clients = free_addresses(2)
    (project.folder / "secret").write_bytes(BINARY * 2)
    variables = {"HOST": "n1", "MEMBERS": f"n1={address}", "SECRET_FILE": "secret"}
    variables["FOLDER"] = str(project.folder / "data" / "n1")
    node = project.serve("journal:Journal", RAFT_CLIENTS=clients, **variables)
    with RaftClient(f"tcp://{clients}", secret=BINARY * 2) as client:
        assert client.call(BINARY, timeout=TIMEOUT) == 1
    node.stop()


def test_a_segment_log_is_compacted_and_reopened(project: Project) -> None:
    (address,) = free_addresses(1)
    expected: list[bytes] = []
    for segment_log in False, True, True, True:
        fsm, config = RecordingFSM(), Config(trailing_logs=1)
        folder, members = project.folder / "data", {"n1": address}
        with open_node(folder, fsm, "n1", members, config=config, segment_log=segment_log) as node:
            node.wait_for_leader(TIMEOUT)
            node.apply(BINARY * 100_000).result(TIMEOUT)
            node.snapshot().result(TIMEOUT)
            node.apply(BINARY).result(TIMEOUT)
            expected += BINARY * 100_000, BINARY
            assert fsm.commands() == expected


def test_a_folder_of_hashicorp_raft_is_imported(project: Project) -> None:
    project.raft("import", str(CHECKOUT / "tests/vectors/hashicorp/raft-boltdb"), "imported")
    project.raft("inspect", "imported")


def test_a_worker_runs_durable_functions_and_a_dead_owner_loses_its_lock(project: Project) -> None:
    project.write(
        "tasks.py",
        """
        from raft.shared import Shared, sleep, step

        shared = Shared()

        def double(data):
            return data * 2

        @shared.durable
        def twice(data):
            doubled = step(double, data)
            sleep(0.01)
            return doubled

        if __name__ == "__main__":
            with shared.lock("report", ttl=2):
                print("locked", flush=True)
                __import__("threading").Event().wait(60)
        """,
    )
    node, worker = project.serve(), project.start("-m", "raft", "work", "tasks:shared")
    code = f"import tasks; print(tasks.twice.start({BINARY!r}).result(timeout=60))"
    assert project.python("-c", code) == repr(BINARY * 2)
    assert "twice" in project.raft("runs")
    worker.stop()

    owner = project.start("tasks.py")
    owner.wait_for("locked")
    assert "report" in project.raft("shared")
    owner.kill()
    with closing(Shared(project.client())) as shared, shared.lock("report", wait=TIMEOUT):
        shared.dict("files").set("a", BINARY)
        assert shared.dict("files").get("a") == BINARY
    node.stop()


def test_raft_lock_runs_its_command_except_on_windows(project: Project) -> None:
    arguments = "lock", "report", "--", sys.executable, "-c", "print('ran')"
    if IS_WINDOWS:
        assert "not available on Windows" in project.refusal(*arguments)
    else:
        project.serve()
        assert project.raft(*arguments) == "ran"
