"""Follow the manual's procedures for changing the servers, the secret and the wrapper."""

import re
from contextlib import closing
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.hosting.node_start import start_node
from raft.shared import Shared, SharedMachine
from tests.integration.cli.hosts import TIMEOUT, WAIT_TIMEOUT, Ledger

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[3] / "docs"


def section(page, heading):
    return (DOCS / page).read_text().split(f"# {heading}\n")[1].partition("\n#")[0]


def follow(hosts, heading):
    command = re.search(r"On another host, run `(.*?)`", section("operating.md", heading))[1]
    hosts.until(
        "n1",
        command.replace("10.0.0.4:7000", hosts.members["n4"]),
        # A removal may take effect although an election has made the command fail.
        lambda status, text: status == 0 or "there is no server" in text,
    )


def assert_healthy(hosts):
    hosts.write()
    for name, node in hosts.nodes.items():
        hosts.succeed(name, "raft ping")
        assert {each.id for each in node.get_configuration().result().voters()} == set(hosts.nodes)
        assert node.query(b"", WAIT_TIMEOUT) == hosts.acknowledged


def deploy(hosts):
    hosts.check_out("v2")
    for name in list(hosts.nodes):
        hosts.stop(name)
        hosts.start(name)
        hosts.succeed(name, "raft ping")


def test_a_server_is_added_after_a_deployment_and_removed(hosts):
    hosts.form()
    deploy(hosts)
    hosts.members["n4"] = free_address()
    hosts.start("n4")

    follow(hosts, "Adding a server")
    assert_healthy(hosts)
    follow(hosts, "Removing a server")
    hosts.stop("n4")

    assert_healthy(hosts)


def test_a_lost_server_is_replaced_by_a_host_that_already_has_the_next_release(hosts):
    hosts.form()
    hosts.crash("n3")
    hosts.members["n4"] = free_address()
    hosts.check_out("v2")
    hosts.start("n4")

    follow(hosts, "Replacing a lost server")
    del hosts.members["n3"]
    deploy(hosts)

    assert_healthy(hosts)


def test_the_shared_parts_are_added_to_a_running_cluster(hosts):
    hosts.form()

    hosts.make_fsm = lambda: SharedMachine(Ledger())
    deploy(hosts)

    with closing(Shared(hosts.nodes["n1"], timeout=WAIT_TIMEOUT)) as shared:
        assert shared.counter("visits").add() == 1
    assert_healthy(hosts)


def test_the_secret_is_changed_in_three_rolling_restarts(hosts):
    def start(name, secrets):
        hosts.variables["SECRET_FILE"] = secrets
        hosts.log_in(name)
        hosts.serve(name, start_node(""))

    timeouts = "heartbeat", "election", "leader_lease"
    hosts.variables["RAFT_CONFIG"] = " ".join(f"{each}_timeout={TIMEOUT}" for each in timeouts)
    hosts.members = {name: free_address() for name in ("n1", "n2", "n3")}
    for name in ("old", "new"):
        Path(name).touch(0o600)
        Path(name).write_text(name * 16)
    for name in hosts.members:
        start(name, "old")
    assert_healthy(hosts)

    for secrets in re.findall("`SECRET_FILE=(.*?)`", section("security.md", "Change the secret")):
        for name in hosts.members:
            hosts.stop(name)
            start(name, secrets)
            assert_healthy(hosts)

    assert hosts.variables["SECRET_FILE"] == "new"
