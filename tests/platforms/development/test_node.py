"""A development node and its clients."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft import Config, InvalidConfigError, RaftClient, RaftState, open_node
from raft.endpoint import Endpoint
from raft.service.dev_node import open_dev_node
from raft.shared import SharedMachine
from tests.platforms.development.project import (
    BINARY,
    JOURNAL,
    TIMEOUT,
    Project,
    free_addresses,
    wait_until,
)
from tests.support.load import without_load_warnings

pytestmark = pytest.mark.slow


def test_a_node_keeps_its_writes_over_ctrl_c_and_a_kill(project: Project) -> None:
    node, client = project.serve("journal:Journal"), project.client()
    assert client.call(BINARY) == 1
    node.stop()
    assert not project.socket.exists()
    assert "WARNING" not in without_load_warnings(node.output())

    node = project.serve("journal:Journal")
    assert client.call(b"second") == 2
    node.kill()
    assert "raft serve" in project.refusal("status")

    node = project.serve("journal:Journal")
    assert client.query(b"") == [BINARY, b"second"]
    assert "leader" in project.raft("status").lower()
    assert json.loads(project.raft("status", "--json"))
    node.stop()


def test_a_client_serves_many_calls_and_threads_during_a_restart(project: Project) -> None:
    node, client = project.serve("journal:Journal"), project.client()
    assert [client.call(BINARY) for _ in range(40)] == list(range(1, 41))
    assert client.apply(BINARY * 100_000).result(TIMEOUT) == 41
    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(client.call, b"%d" % n, timeout=TIMEOUT) for n in range(400)]
        calls[20].result()
        node.kill()
        node = project.serve("journal:Journal")
    assert sorted(each.result() for each in calls) == list(range(42, 442))
    assert client.query(b"")[40] == BINARY * 100_000
    node.stop()


def test_old_snapshots_and_entries_are_deleted(project: Project) -> None:
    node, client = project.serve("journal:Journal", RAFT_CONFIG="trailing_logs=2"), project.client()
    for _ in range(4):
        for _ in range(5):
            client.call(BINARY)
        client.snapshot()
    wait_until(lambda: len(list(project.folder.glob("data/*/snapshots/*"))) == 2)
    assert len(project.raft("log", "--all").splitlines()) < 10
    assert "WARNING" not in without_load_warnings(node.output())
    node.kill()
    project.serve("journal:Journal")
    assert client.query(b"") == [BINARY] * 20


def test_a_node_reloads_after_an_edit_and_ends_on_ctrl_c(project: Project) -> None:
    node, client = project.serve("journal:Journal", "--reload"), project.client()
    assert client.call(b"first") == 1
    project.write("journal.py", JOURNAL.replace("return len(", "return -len("))
    node.wait_for("serving node=", 2)
    assert client.call(b"second") == -2
    node.stop()
    assert not project.socket.exists()


def test_a_reloading_node_ends_with_its_supervisor(project: Project) -> None:
    project.serve("journal:Journal", "--reload").kill()
    project.serve("journal:Journal").stop()


def test_a_second_node_is_refused_on_the_same_folder_or_socket(project: Project) -> None:
    node, client = project.serve("journal:Journal"), project.client()
    assert "already running" in project.refusal(
        "serve", "journal:Journal", "--socket", "other.sock"
    )
    with (
        open_dev_node(project.folder / "other", SharedMachine()) as other,
        pytest.raises(InvalidConfigError, match="in use"),
    ):
        Endpoint(other, project.socket)
    assert client.call(b"") == 1
    node.stop()


def test_a_node_does_not_replace_another_file_with_its_socket(project: Project) -> None:
    project.write("notes.txt", "important")
    assert "is not a socket" in project.refusal("serve", "--socket", "notes.txt")
    assert (project.folder / "notes.txt").read_text() == "important"


def test_closing_waits_for_no_timeout(project: Project, monkeypatch) -> None:
    for name in (
        "endpoint._DRAIN_TIMEOUT",
        "endpoint._CLOSE_TIMEOUT",
        "endpoint._SOCKET_CHECK_INTERVAL",
        "ipc.client_futures._CLOSE_TIMEOUT",
        "ipc.connection._CLOSING_DRAIN_TIMEOUT",
        "transport.listener._ACCEPT_TIMEOUT",
        "transport.network._CLOSE_TIMEOUT",
        "engine.lifecycle.threads._THREAD_EXIT_GRACE",
    ):
        monkeypatch.setattr(f"raft.{name}", 3600.0)
    members, config = {"n1": free_addresses(1)[0]}, Config("n1", shutdown_timeout=3600.0)

    with (
        open_node(project.folder / "data", SharedMachine(), "n1", members, config=config) as node,
        Endpoint(node, project.socket),
        RaftClient(project.socket) as client,
    ):
        node.wait_for_leader(TIMEOUT)
        for _ in range(20):
            client.barrier().result(TIMEOUT)

    assert node.state() is RaftState.SHUTDOWN
