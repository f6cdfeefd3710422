"""Test that a program which reads its machine's object sees all writes on a standby host."""

import signal

import pytest

from tests.support.hosts import wait_for
from tests.support.key_value_hosts import KeyValueHosts

VIEW, APPLY = {"page": "2"}, {"value": "value + 0"}


@pytest.mark.parametrize("edit", [APPLY, VIEW], ids=["apply", "view"])
@pytest.mark.full(keep=1)
def test_a_replica_from_a_newer_checkout_shows_all_writes(tmp_path, edit):
    with KeyValueHosts(tmp_path, spare=1) as hosts:
        hosts.install("n2", **edit)
        hosts.start("n1", "n2")
        hosts.put(3)
        hosts.post("/add_nonvoter", ["n2", hosts.addresses["n2"]])

        shown = wait_for(lambda: (page := hosts.get("n2")).get("ready") and page, "readiness")
        assert shown["data"] == hosts.ledger or edit is VIEW  # an ordinary follower may lag
        hosts.put(3)
        hosts.wait_for_data()


@pytest.mark.parametrize("edit", [APPLY, VIEW], ids=["apply", "view"])
@pytest.mark.full
def test_the_first_host_of_a_rollout_shows_all_writes(tmp_path, edit):
    with KeyValueHosts(tmp_path, 3) as hosts:
        hosts.start()
        hosts.put(5)
        hosts.stop(signal.SIGTERM, "n1")
        hosts.install("n1", **edit)
        hosts.start("n1")
        hosts.put(5)
        hosts.wait_for_data()


def test_the_snapshots_that_a_host_follows_displace_no_earlier_one(tmp_path):
    def snapshots(name):
        return {each.name for each in (tmp_path / name / "data/snapshots").iterdir()}

    with KeyValueHosts(tmp_path, spare=1, config=", trailing_logs=1") as hosts:
        hosts.start("n1", "n2")
        hosts.post("/add_nonvoter", ["n2", hosts.addresses["n2"]])
        hosts.put()
        hosts.wait_for_data()
        for name in hosts.names:
            assert hosts.request(name, "/snapshot", [])[0] == 200
        hosts.stop(signal.SIGKILL, "n2")
        bases = {
            name: max(snapshots(name), key=lambda i: int(i.split("-")[1])) for name in hosts.names
        }
        hosts.install("n2", **APPLY)
        hosts.start("n2")

        for _ in range(4):
            hosts.put()
            hosts.wait_for_data()

        assert all(base in snapshots(name) for name, base in bases.items())
