"""Test `raft serve` with clients in other processes, across restarts and crashes."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.client import RaftClient
from raft.status.findings import NONVOTER_ADVICE
from raft.testing.cluster import wait_for
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host, start_hosts

_APP = """
import os

from examples.counter import Counter
from raft import Config
from raft.folder import open_node
from raft.sessions import ExactlyOnce


def make_node():
    members = dict(each.split("=") for each in os.environ["MEMBERS"].split(","))
    fsm, config = ExactlyOnce(Counter()), Config(release=os.environ.get("RAFT_RELEASE", ""))
    return open_node(os.environ["FOLDER"], fsm, os.environ["HOST"], members, config=config)
"""


@pytest.fixture
def services(tmp_path: Path) -> Iterator[dict[str, Host]]:
    (tmp_path / "app.py").write_text(_APP)
    services = {host.name: host for host in start_hosts(tmp_path, "app:make_node")}
    yield services
    for service in services.values():
        service.kill()


@pytest.mark.timeout(180)
def test_every_command_counts_once_while_all_servers_restart(services: dict[str, Host]) -> None:
    counted = dict.fromkeys(services, 0)
    failures: list[BaseException] = []
    is_over = threading.Event()

    def work(name: str) -> None:
        with RaftClient(services[name].address) as client:
            while not is_over.is_set():
                operation = f"{name}/{counted[name]}"
                try:
                    client.call(b"1", WAIT_TIMEOUT, operation_id=operation)
                except Exception as error:  # noqa: BLE001 - reported below
                    failures.append(error)
                    return
                counted[name] += 1

    def wait_for_more() -> None:
        before = dict(counted)
        wait_for(
            lambda: failures or all(counted[name] >= before[name] + 5 for name in counted),
            WAIT_TIMEOUT,
            "more answers on each host",
        )
        assert not failures

    threads = [threading.Thread(target=work, args=(name,), daemon=True) for name in services]
    for thread in threads:
        thread.start()
    try:
        wait_for_more()
        for service in services.values():  # a new version is rolled out
            assert service.end(signal.SIGTERM) == 0
            service.start(RAFT_RELEASE="v2")
            wait_for_more()
        with RaftClient(services["n1"].address) as client:
            leader = client.leader_with_id()[1]
        services[leader].end(signal.SIGKILL)
        services[leader].start()
        wait_for_more()
    finally:
        is_over.set()
        for thread in threads:
            thread.join(WAIT_TIMEOUT)

    assert failures == []
    with RaftClient(services["n1"].address) as client:
        assert client.call(b"0", WAIT_TIMEOUT) == sum(counted.values())


@pytest.mark.timeout(120)
def test_an_operator_sees_and_changes_the_cluster(services: dict[str, Host]) -> None:
    with RaftClient(services["n1"].address) as client:
        client.call(b"1", WAIT_TIMEOUT)
        leader = client.leader_with_id()[1]
    other, third = (name for name in services if name != leader)
    run = services[leader].command

    assert f"\n{leader}: Leader in term " in run("status")
    assert re.search(rf"\n{other} +\S+ +follower +yes ", run("status"))
    assert "there is no server 'n9': the members are" in run("transfer", "n9")
    assert services[other].command("demote", other) == f"{other} has no vote\n"  # by the leader
    address = re.search(rf"\n{other} +(\S+) +\w+ +no ", run("status"))
    assert address is not None
    assert run("remove", other).startswith(f"{other} is removed")
    assert f"{other} is not a member" in services[other].command("status")
    assert run("add", other, address[1]) == f"{other} has a vote\n"
    assert run("transfer", third) == f"the leader is {third}\n"
    assert services[third].command("status", "--help").startswith("usage: raft status")


@pytest.mark.timeout(120)
def test_a_backup_brings_back_the_state(services: dict[str, Host]) -> None:
    service = services["n1"]
    with RaftClient(service.address) as client:
        client.call(b"3", WAIT_TIMEOUT)
        assert service.command("backup", "monday.raft").startswith("monday.raft has the state")
        assert service.command("snapshot").startswith("took snapshot ")
        assert service.end(signal.SIGTERM) == 0
        service.start()
        client.stats()  # waits for the new process
        assert service.command("backup", "tuesday.raft").startswith("tuesday.raft has the state")
        assert client.call(b"4", WAIT_TIMEOUT) == 7

        service.command("transfer", "n1")
        with RaftClient(services[client.leader_with_id()[1]].address) as leader:
            # Relative to the client's working directory, not to that of the node's process.
            leader.restore_backup(os.path.relpath(service.folder / "tuesday.raft"))
        assert client.call(b"0", WAIT_TIMEOUT) == 3


def test_a_server_without_a_cluster_says_what_it_waits_for(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(_APP)
    first, second = free_address(), free_address()
    adding = f"`raft add n2 {second}` on the host of a member. {NONVOTER_ADVICE}"
    for name, reason, advice in (
        ("n1", f"n2 at {second}, which does not answer: ", "start its service."),
        ("n2", "n1 to form the cluster, or for ", adding),
    ):
        service = Host(tmp_path, name, f"n1={first},n2={second}", "app:make_node")
        try:
            with RaftClient(service.address) as client:
                wait_for(
                    lambda reason=reason, client=client: reason in client.stats()["waits_for"],
                    what=reason,
                )
            said = json.loads(service.command("status", "--json"))["troubles"][0]
            assert f"It waits for {reason}" in said
            assert said.endswith(advice)
        finally:
            service.end(signal.SIGTERM)


def test_wrong_commands_say_what_to_do(tmp_path: Path) -> None:
    def run(*arguments: str, status: int = 1) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "raft", *arguments],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
        )
        assert done.returncode == status
        return done.stderr

    socket = ("--socket", f"unix://{tmp_path}/raft.sock")
    assert "give --socket /run/app/raft.sock, or set RAFT_SOCKET" in run("status", status=2)
    assert "is not a valid socket address" in run("status", "--socket", "n1:7000", status=2)
    assert "nothing cannot be imported: No module named" in run("serve", "nothing", *socket)
    assert "or a state machine: str is not a state machine" in run("serve", "os:getcwd", *socket)


def test_a_served_node_has_settings_for_its_process(tmp_path: Path) -> None:
    """It waits less for threads that compute, and opens as many files as the system allows."""
    (tmp_path / "app.py").write_text(
        "import resource, sys\nfrom raft import RaftError\n"
        "def make():\n    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)\n"
        "    raise RaftError(f'{sys.getswitchinterval()} {soft == hard}')\n"
    )

    done = subprocess.run(
        ["sh", "-c", f"ulimit -S -n 500; {sys.executable} -m raft serve app:make"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "RAFT_SOCKET": f"unix://{tmp_path}/s"},
        capture_output=True,
        text=True,
    )

    assert done.stderr == "raft: 0.0005 True\n"


def test_a_second_service_of_a_server_says_whom_it_waits_for_and_can_be_stopped(
    services: dict[str, Host],
) -> None:
    first = services["n1"]
    with RaftClient(first.address) as client:
        client.call(b"1", WAIT_TIMEOUT)
    second = Host(first.folder, program="app:make_node")
    second_log = f"owner=process {first.process.pid}"

    wait_for(lambda: second_log in second.log.read_text(), what="a word about the first one")

    assert second.end(signal.SIGTERM) == 0
