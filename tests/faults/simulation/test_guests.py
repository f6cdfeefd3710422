"""Test hosts with other code that prove their effects, on real `SQLiteFSM`s in virtual time."""

import sqlite3
from functools import partial

import pytest

from raft.consensus import follower
from raft.consensus.replication.peers import Peers
from raft.engine.releases import effect_log
from raft.engine.releases.deployments import Deployments
from raft.engine.releases.effect_log import EffectLog
from raft.engine.releases.effects import covered_index
from raft.engine.releases.labels import ReleaseTracker
from tests.faults.simulation.campaign.scenario import TIMEOUT
from tests.faults.simulation.shops import (
    DEARER,
    HARMLESS,
    OLD,
    PATIENCE,
    SCHEMA,
    THIRD,
    run_shop,
    sell,
)

ENDLESS = "with recursive n(i) as (select 1 union all select i from n) select count(*) from n"


@pytest.fixture
def simulate(tmp_path):
    return partial(run_shop, folder=tmp_path)


def with_guest(shop, code=HARMLESS):
    """Give the last host other code, and return it."""
    shop.deploy(guest := shop.hosts[-1], code)
    shop.wait_for(lambda: shop.states()[-1] == "guest", "a guest")
    return guest


def roll_out(shop, code, kind="tea"):
    for host in shop.hosts:
        shop.deploy(host, code)
        for each in shop.hosts:
            shop.buy(each, kind)
    shop.await_states(*["active"] * len(shop.hosts))


def withhold_effects(shop, monkeypatch):
    """Commit an order whose effect only the memory of the open release's hosts has."""
    with monkeypatch.context() as patched:
        patched.setattr(EffectLog, "append_if_due", lambda _: None)
        shop.buy(shop.hosts[0], "cake")
        shop.scheduler.sleep(TIMEOUT)
        shop.hosts[0].crash()


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_harmless_edit_and_its_rollback_take_and_send_no_snapshot(simulate, count):
    def story(shop):
        for code in HARMLESS, OLD:
            for host in shop.hosts:
                shop.deploy(host, code)
                assert all(shop.buy(each) and shop.read(each) for each in shop.hosts)
            shop.await_states(*["active"] * count)
        for host in shop.hosts:
            shop.stop(host)
        for host in shop.hosts:
            shop.install(host, THIRD)
        shop.buy(shop.hosts[0])
        shop.check_end()
        assert shop.snapshots == 0
        assert shop.restores == 0

    simulate(story, count=count)


def test_a_deployment_does_not_spread_a_row_that_no_result_has_shown(simulate):
    def story(shop):
        odd, *others = shop.hosts
        shop.edit(odd, "insert into orders (item, price) values ('ghost', 0)")

        for host in *others, odd:
            shop.deploy(host, DEARER)
            shop.buy(host, "cake")

        shop.await_states("active", "active", "active")
        assert [item for item, *_ in shop.rows(odd)] == list(shop.ledger)

    simulate(story)


def test_a_guest_stands_by_at_the_first_other_effect_and_keeps_the_rows_before_it(simulate):
    def story(shop):
        guest = with_guest(shop, DEARER)
        shop.buy(guest, "tea")
        rows = shop.rows(guest)

        assert shop.buy(guest, "cake") == 5

        shop.await_states("active", "active", "standby")
        assert shop.rows(guest) == rows
        assert not shop.read(guest)
        roll_out(shop, DEARER, "cake")
        assert shop.buy(guest, "cake") == 7

    simulate(story)


def test_an_edit_of_a_rule_that_no_command_uses_meanwhile_copies_nothing(simulate):
    def story(shop):
        assert shop.buy(shop.hosts[0], "cake") == 5
        roll_out(shop, DEARER)
        assert shop.buy(shop.hosts[0], "cake") == 7
        assert shop.snapshots == 0

    simulate(story)


def test_a_guest_whose_proof_fails_in_a_batch_applies_nothing_twice_after_a_rollback(simulate):
    def story(shop):
        leader, _, guest = shop.hosts
        shop.stop(guest)
        for kind in "tea", "tea", "cake", "tea":
            shop.buy(leader, kind)
        shop.install(guest, DEARER)
        shop.await_states("active", "active", "standby")
        shop.deploy(guest, OLD)
        shop.await_states("active", "active", "active")

    simulate(story)


def test_a_guest_that_crashes_in_a_batch_proves_it_again(simulate):
    def story(shop):
        leader, _, guest = shop.hosts

        def crash_at_cake(db, command):
            price = sell(db, command)
            if command.startswith(b"cake"):
                shop.scheduler.sleep(PATIENCE * 100)
            return price

        shop.stop(guest)
        for kind in "tea", "cake", "tea":
            shop.buy(leader, kind)
        shop.install(guest, HARMLESS._replace(apply=crash_at_cake))
        shop.wait_for(lambda: guest.node._core.fsm.activity()[1] > TIMEOUT, "the batch")
        shop.install(guest, HARMLESS)
        assert shop.read(guest)
        assert shop.snapshots == 0

    simulate(story)


@pytest.mark.parametrize("successor", [1, 2], ids=["a host of the release", "the guest"])
def test_the_next_leader_supplies_the_effects_that_a_crashed_one_has_not(
    simulate, monkeypatch, successor
):
    def story(shop):
        guest = with_guest(shop)
        withhold_effects(shop, monkeypatch)
        monkeypatch.setattr(follower, "reason_not_to_campaign", lets_only(shop.hosts[successor]))
        shop.wait_for(lambda: shop.hosts[successor].last_leader_term > term(shop), "an election")
        monkeypatch.undo()

        shop.buy(guest)

        assert shop.states() == ["down", "active", "guest"]
        assert shop.snapshots == 0

    def lets_only(host):
        return lambda core: None if core.local_id == host.id else "it is not its turn"

    def term(shop):
        return shop.hosts[0].last_leader_term

    simulate(story)


def test_a_guest_stands_by_if_no_host_remembers_an_effect(simulate, monkeypatch):
    def story(shop):
        guest = with_guest(shop)
        withhold_effects(shop, monkeypatch)
        shop.hosts[1].crash()
        shop.cluster.revive()

        shop.wait_for(lambda: shop.states()[-1] == "standby", "the guest to stand by")

        shop.buy(guest)
        roll_out(shop, HARMLESS)

    simulate(story)


def test_guests_stop_waiting_once_no_host_runs_the_open_release(simulate, monkeypatch):
    def story(shop):
        first, second, _ = shop.hosts
        with_guest(shop)
        with monkeypatch.context() as patched:
            patched.setattr(EffectLog, "append_if_due", lambda _: None)
            second.crash()
            shop.buy(first, "cake")
            first.crash()
        shop.install(second, HARMLESS)

        shop.await_states("down", "standby", "standby")

        first.start()
        shop.await_states("guest", "active", "active")

    simulate(story)


def test_guests_take_over_after_a_crash_if_they_have_every_command(simulate):
    def story(shop):
        shop.buy(shop.hosts[0], "cake")
        assert all(map(shop.read, shop.hosts))
        for host in shop.hosts:
            host.crash()
        for host in shop.hosts:
            shop.install(host, DEARER)

        assert shop.buy(shop.hosts[0], "cake") == 7
        assert shop.snapshots == 0

    simulate(story)


def test_a_host_that_was_down_during_a_permitted_replay_takes_its_state(simulate):
    def story(shop):
        *present, absent = shop.hosts
        shop.buy(absent, "cake")
        absent.crash()
        for host in present:
            shop.lose_database(host)
        for host in present:
            shop.install(host, DEARER)
            host.node._core.features.release.replayed = OLD.name
        shop.ledger.clear()  # the replay changes the price
        shop.buy(present[0])

        shop.install(absent, DEARER)

    simulate(story)


def crash_before_the_seal_of_a_replay(shop, monkeypatch, hosts):
    """Let `hosts` lose their databases, and return the one that has then applied the log again."""
    for host in hosts:
        shop.lose_database(host)
    with monkeypatch.context() as patched:
        patched.setattr(Deployments, "_decide", lambda *_: None)
        permission = property(lambda _: OLD.name, lambda *_: None)  # a sole voter's start needs it
        patched.setattr(ReleaseTracker, "replayed", permission, raising=False)
        for host in hosts:
            shop.install(host, DEARER)
        releases = {host: host.node._core.features.release for host in hosts}
        (author,) = shop.wait_for(lambda: [i for i in hosts if releases[i].is_forked], "a replay")
        shop.scheduler.sleep(TIMEOUT)
        for host in hosts:
            host.crash()
    assert shop.rows(author)[-1][1] == 7
    return author


@pytest.mark.parametrize(("code", "price"), [(OLD, 5), (DEARER, 7)], ids=["old", "new"])
def test_a_replay_that_a_crash_keeps_from_its_seal_leaves_one_state(
    simulate, monkeypatch, code, price
):
    def story(shop):
        *present, absent = shop.hosts
        shop.buy(absent, "cake")
        absent.crash()
        author = crash_before_the_seal_of_a_replay(shop, monkeypatch, present)
        shop.ledger.clear()

        for host in [i for i in shop.hosts if i is not author] if code is OLD else present:
            shop.install(host, code)
        shop.buy(shop.cluster.live_servers()[0])
        shop.install(author if code is OLD else absent, code)

        shop.check_end()
        assert shop.rows(absent)[1][1] == price

    simulate(story)


def test_a_crash_does_not_hide_that_a_takeover_has_passed_a_forked_seal(simulate, monkeypatch):
    def story(shop):
        *present, absent = shop.hosts
        shop.buy(absent, "cake")
        absent.crash()
        author = crash_before_the_seal_of_a_replay(shop, monkeypatch, present)
        with monkeypatch.context() as patched:
            patched.setattr(Peers, "send_snapshot", lambda *_: True)
            for host in present:
                host.start()
            shop.wait_for(lambda: "sealed" in shop.states(), "the seal")
            author.crash()
            patched.setattr(Deployments, "_decide", lambda *_: None)
            shop.install(absent, DEARER)
            shop.wait_for(lambda: shop.states()[-1] == "sealed", "a takeover")
            absent.crash()

        absent.start()
        shop.buy(absent)
        author.start()

    simulate(story)


@pytest.mark.parametrize("count", [1, 3])
def test_a_replay_survives_a_crash_before_its_seal_and_is_copied_once(simulate, monkeypatch, count):
    def story(shop):
        shop.buy(shop.hosts[0], "cake")
        crash_before_the_seal_of_a_replay(shop, monkeypatch, shop.hosts)
        shop.ledger.clear()
        shop.cluster.revive()  # without the permission
        shop.buy(shop.hosts[0])
        shop.check_end()
        shop.snapshots = 0

        for host in shop.hosts:
            shop.install(host, DEARER)
            assert not host.node._core.features.release.is_forked
            shop.buy(host)

        assert shop.snapshots == 0

    simulate(story, count=count)


@pytest.mark.parametrize("count", [1, 3])
def test_databases_lost_after_a_switch_come_back_with_the_code_that_is_asked_for(simulate, count):
    def story(shop):
        first = shop.hosts[0]
        assert shop.buy(first, "cake") == 5
        roll_out(shop, DEARER)
        assert shop.buy(first, "cake") == 7
        for host in shop.hosts:
            shop.lose_database(host)
        shop.cluster.revive()

        def is_asked_for():
            _, findings = first.call(lambda node: node.explain(), PATIENCE)
            return f"Run {OLD.name} once more" in f"{findings} {first.refusal}"

        shop.wait_for(is_asked_for, "the advice")
        shop.install(first, OLD)
        shop.wait_for(lambda: shop.rows(first), "the replay")
        shop.scheduler.sleep(20 * TIMEOUT)
        shop.install(first, DEARER)

        assert shop.buy(first, "cake") == 7

    simulate(story, count=count)


def test_a_guest_outwaits_a_slow_command_and_a_partition(simulate):
    def story(shop):
        leader, guest = shop.hosts[0], with_guest(shop)
        slow.append(shop.scheduler)
        shop.scheduler.call_later(TIMEOUT, partial(shop.cluster.cut_off, [guest]))
        shop.buy(leader)
        slow.clear()
        shop.scheduler.sleep(20 * TIMEOUT)
        shop.cluster.network.heal()
        shop.buy(guest)
        shop.check_end()
        assert shop.snapshots == 0

    def sell_slowly(db, command):
        for scheduler in slow:
            scheduler.sleep(10 * TIMEOUT)
        return sell(db, command)

    slow = []
    simulate(story, first=OLD._replace(apply=sell_slowly))


def sell_or_loop(db, command):
    if command.startswith(b"loop"):
        db.execute(ENDLESS).fetchall()
    return sell(db, command)


def test_a_command_beyond_its_budget_is_aborted_on_a_guest_too(simulate):
    first = OLD._replace(apply=sell_or_loop, max_steps=100_000)

    def story(shop):
        guest = with_guest(shop, first._replace(number=2))
        began = shop.scheduler.now

        error = shop.try_to_buy(guest, "loop")

        assert isinstance(error, sqlite3.OperationalError)
        assert shop.scheduler.now - began < 3 * TIMEOUT  # the leader has not waited for the guest
        shop.buy(guest)
        assert shop.states()[-1] == "guest"

    simulate(story, first=first)


def add_note(db, text="old"):
    db.execute(f"alter table orders add note default '{text}'")


def test_a_migration_follows_the_switch_without_a_copy(simulate):
    def story(shop):
        roll_out(shop, HARMLESS._replace(migrations=(SCHEMA, add_note)))
        shop.wait_for(lambda: all(len(shop.rows(i)[0]) == 4 for i in shop.hosts), "the migration")
        assert shop.snapshots == 0

    simulate(story)


@pytest.mark.parametrize(("text", "state"), [("old", "guest"), ("new", "standby")])
def test_a_non_voter_must_prove_a_migration(simulate, text, state):
    def story(shop):
        voters, migrated = shop.hosts, HARMLESS._replace(migrations=(SCHEMA, add_note))
        other = shop.add(THIRD._replace(migrations=(SCHEMA, partial(add_note, text=text))))
        other.start()
        voters[0].call(lambda node: node.add_nonvoter(other.id, other.address).result(), PATIENCE)
        shop.await_states("active", "guest")

        shop.deploy(voters[0], migrated)

        shop.wait_for(lambda: len(shop.rows(voters[0])[0]) == 4, "the migration")
        shop.buy(other)
        shop.await_states("active", state)
        assert all(row[3:] != ("new",) for row in shop.rows(other))
        shop.deploy(other, migrated)

    simulate(story, count=1)


def test_a_host_with_another_sqlite_stands_by_before_it_takes_a_call(simulate, monkeypatch):
    def story(shop):
        guest = shop.hosts[-1]
        monkeypatch.setattr(effect_log, "_sqlite_of", lambda program: program.release)
        shop.deploy(guest, HARMLESS._replace(apply=note, basis="sqlite4.0"))

        shop.buy(guest)

        assert (shop.states()[-1], applied) == ("standby", [])
        shop.deploy(guest, OLD)

    def note(_db, command):
        applied.append(command)

    applied = []
    simulate(story)


def test_a_snapshot_of_a_guest_serves_a_host_of_the_open_release(simulate):
    def story(shop):
        first, second, _ = shop.hosts
        guest = with_guest(shop, DEARER)
        shop.stop(second)
        guest.config.trailing_logs = 0
        shop.deploy(guest, DEARER)
        shop.buy(guest)
        guest.call(lambda node: node.snapshot().result(), PATIENCE)
        first.crash()
        second.start()

        assert shop.buy(second, "cake") == 5

        assert shop.cluster.network.installs > 0
        shop.deploy(guest, OLD)

    simulate(story)


def test_the_open_release_goes_on_among_two_other_codes(simulate):
    def story(shop):
        shop.deploy(shop.hosts[2], HARMLESS)
        shop.stop(shop.hosts[1])
        shop.install(shop.hosts[1], THIRD)
        shop.await_states("active", "guest", "guest")
        assert all(shop.buy(each) and shop.read(each) for each in shop.hosts)
        shop.deploy(shop.hosts[1], HARMLESS)
        shop.await_states("guest", "active", "active")
        assert shop.snapshots == 0

    simulate(story)


def test_a_guest_that_is_made_leader_hands_leadership_back(simulate):
    def story(shop):
        guest = with_guest(shop, DEARER)
        shop.hosts[0].call(
            lambda node: node.leadership_transfer_to_server(guest.id, guest.address).result(),
            PATIENCE,
        )
        shop.wait_for(lambda: guest.last_leader_term > shop.hosts[0].last_leader_term, "its term")

        shop.buy(guest)

        shop.await_states("active", "active", "guest")  # a follower may still be at the seal
        assert shop.snapshots == 0

    simulate(story)


def test_a_retry_and_a_shared_command_pass_a_guest_that_has_restarted(simulate):
    def story(shop):
        def order(node):
            return node.call(b"cake", PATIENCE, operation_id="once")

        assert shop.hosts[0].call(order, PATIENCE) == (True, 5)
        assert shop.read(shop.hosts[-1])
        guest = with_guest(shop, DEARER)

        assert guest.call(order, PATIENCE) == (True, 5)
        assert guest.call(store, PATIENCE)[0]

        assert shop.states()[-1] == "guest"

    def store(node):
        return node.call(b"\0raft.shared 1\n", PATIENCE)

    simulate(story)


def test_without_guests_one_entry_has_the_effects_of_many_commands(simulate, monkeypatch):
    def story(shop):
        for _ in range(20):
            shop.buy(shop.hosts[0])
        logs = shop.hosts[0].disk.content.logs.values()
        assert sum(covered_index(log) is not None for log in logs) == 2

    monkeypatch.setattr(effect_log, "_EFFECTS_PER_ENTRY", 10)
    simulate(story)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(i, marks=pytest.mark.full) for i in range(1, 8))]
)
def test_deployments_amid_crashes_keep_every_order(simulate, seed):
    def story(shop):
        scheduler, rng, is_open = shop.scheduler, shop.scheduler.rng, True

        def trade():
            while is_open:
                host = rng.choice(shop.hosts)
                shop.try_to_buy(host, rng.choice(["tea"] * 9 + ["cake"]), 2.0)
                shop.read(host, 0.5)
                scheduler.sleep(0.3 * rng.random())

        customers = [scheduler.current_task().process.spawn("customer", trade) for _ in range(2)]
        for code in rng.sample([HARMLESS, THIRD, DEARER, OLD], 2):
            for host in rng.sample(shop.hosts, 3):
                shop.deploy(host, code)
                victim = rng.choice([shop.cluster.leader() or host, *shop.hosts])
                victim.crash() if scheduler.pick(2) else shop.cluster.cut_off([victim])
                scheduler.sleep(2.0 * rng.random())
                shop.cluster.network.heal()
                shop.cluster.revive()
                shop.wait_for(lambda: all(i.node.is_ready() for i in shop.hosts), "ready hosts")
        is_open = False
        for customer in customers:
            customer.join()

    simulate(story, seed=seed)
