"""Test hosts that derive different names from one commit, as a per-host setting makes them."""

from functools import partial

import pytest

from tests.faults.simulation.shops import OLD, Code, run_shop, sell


def per_host(number, **fields):
    return [Code(10 * number + host, **fields) for host in range(3)]


def restart(shop, host, code):
    shop.stop(host)
    shop.install(host, code)
    shop.scheduler.sleep(2.0)


def findings(host):
    return " ".join(host.node.explain())


@pytest.mark.parametrize("state", ["guest", "standby"])
def test_a_rollout_stops_before_the_last_old_host_and_can_be_rolled_back(tmp_path, state):
    def story(shop):
        last, first, second = shop.hosts
        codes = per_host(1, apply=partial(sell, price=7) if state == "standby" else sell)
        shop.deploy(first, codes[0])
        restart(shop, second, codes[1])
        assert shop.buy(last, "cake") == 5
        shop.await_states("active", state, state)
        shop.scheduler.sleep(2.0)

        assert not second.node.is_ready()
        assert "Deploy to no other host" in findings(second)
        assert "`raft status`" in findings(last)
        assert shop.buy(second, "cake") == 5

        shop.deploy(first, OLD)
        shop.wait_for(second.node.is_ready, "the only new name")
        shop.deploy(second, OLD)

    run_shop(story, tmp_path)


def test_a_second_deployment_goes_on_once_it_has_replaced_the_first(tmp_path):
    def story(shop):
        last, canary, second = shop.hosts
        shop.deploy(canary, Code(2))
        restart(shop, second, Code(3))
        assert not second.node.is_ready()

        shop.deploy(canary, Code(3))
        shop.wait_for(second.node.is_ready, "the switch")
        shop.deploy(last, Code(3))
        shop.await_states("active", "active", "active")

    run_shop(story, tmp_path)


@pytest.mark.parametrize("numbers", [(1, 2, 3), (1, 1, 2), (1, 2, 1), (2, 1, 1)])
def test_names_that_differ_from_the_first_day_protect_the_writes(tmp_path, monkeypatch, numbers):
    def begin(shop, _):
        shop.cluster.bootstrap([shop.add(Code(each)) for each in numbers])
        shop.cluster.revive()

    def story(shop):
        assert [shop.buy(host, "cake") for host in shop.hosts] == [5, 5, 5]
        shop.scheduler.sleep(2.0)
        assert sorted(shop.states()).count("active") == max(map(numbers.count, numbers))
        assert "pending" not in shop.states()

        for host in sorted(shop.hosts, key=lambda each: "active" in each.node.stats().values()):
            restart(shop, host, Code(9, partial(sell, price=7)))
            shop.buy(host, "cake")

    monkeypatch.setattr("tests.faults.simulation.shops.Shop.begin", begin)
    run_shop(story, tmp_path)
