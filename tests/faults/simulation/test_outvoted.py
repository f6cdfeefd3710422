"""A server that a majority contradicts stands by, and a correct program keeps being served."""

from concurrent.futures import Future
from functools import partial
from itertools import product

import pytest

from raft.engine.determinism import result_comparison
from raft.engine.releases.refreshes import Refreshes
from tests.faults.simulation.counters import Counters

HARMLESS = {
    "duration": lambda fsm, rng: rng.random(),
    "host": lambda fsm, rng: fsm.host,
    "zone": lambda fsm, rng: fsm.host == "n3",
    "id": lambda fsm, rng: rng.getrandbits(31),
    "bit": lambda fsm, rng: rng.random() < 0.5,
    "text": lambda fsm, rng: "sold out" if fsm.host == "n3" else "none left",
    "error": lambda fsm, rng: int(fsm.host),
}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 4))]


def cases(*columns, always):
    """Return all combinations. Only those in `always` run for each commit."""
    return [
        pytest.param(*each, marks=() if each in always else pytest.mark.full)
        for each in product(*columns)
    ]


@pytest.mark.parametrize(
    ("seed", "release", "hashed", "leader"),
    cases(
        range(4),
        ["r1", ""],
        ["snapshot", "digest", "none"],
        [0, 2],
        always=[(0, "r1", "snapshot", 2), (3, "", "none", 0)],
    ),
)
def test_an_outvoted_server_relays_until_a_restart_repairs_it(seed, release, hashed, leader):
    world = Counters(seed, release=release, hashed=hashed)
    n1, _, n3 = world.hosts

    def run():
        world.begin(world.hosts[leader])
        for _ in range(2):  # the first finding must not hide the second
            world.diverge(n3)
            assert world.standing_by() == {"n3"}
            assert n3.node.is_ready()
            world.assert_served()
            n1.crash()
            world.scheduler.sleep(3)
            world.assert_served()
            n1.start()
            world.odd = set()
            world.restart(n3, is_clean=seed < 2)
            world.assert_served()
            assert (world.standing_by(), n3.fsm.total) == (set(), world.total)

    world.scheduler.run(run)


@pytest.mark.parametrize(
    ("seed", "order"), cases(range(4), [(0, 1, 2), (2, 1, 0), (0, 2, 1)], always=[(0, (0, 1, 2))])
)
def test_a_deployment_takes_the_state_of_the_majority(seed, order):
    world = Counters(seed)

    def run():
        world.begin(world.hosts[seed % 3])
        world.diverge(world.hosts[2])
        world.odd = set()
        for host in map(world.hosts.__getitem__, order):
            world.release[host.id] = "r2"
            world.restart(host)
            world.assert_served()
        world.scheduler.sleep(5)
        assert [host.fsm.total for host in world.hosts] == [world.total] * 3

    world.scheduler.run(run)


@pytest.mark.parametrize(
    ("seed", "hashed", "order"),
    cases(
        range(3),
        ["snapshot", "digest"],
        [(0, 1, 2), (2, 1, 0), (0, 2, 1)],
        always=[(0, "snapshot", (0, 1, 2)), (2, "digest", (0, 1, 2))],
    ),
)
def test_a_deployment_does_not_spread_a_state_whose_difference_no_result_shows(seed, hashed, order):
    world = Counters(seed, result=lambda *_: None, hashed=hashed)

    def run():
        world.begin(world.hosts[seed])
        world.hosts[2].fsm.total += 100
        for host in map(world.hosts.__getitem__, order):
            world.release[host.id] = "r2"
            world.restart(host)
            world.write(host)
        world.scheduler.sleep(5)
        assert [host.fsm.total for host in world.hosts] == [world.total] * 3

    world.scheduler.run(run)


@pytest.mark.parametrize("leader", [0, 2])
def test_a_server_is_outvoted_if_the_periodic_comparison_finds_another_digest(leader):
    world = Counters(0, release="0123456789ab+py3.15", result=lambda *_: None, hashed="digest")

    def run():
        world.begin(world.hosts[leader])
        world.hosts[2].fsm.total += 100
        world.hosts[leader].call(lambda node: node.compare_replicas(5), 10)
        world.cluster.wait_for(lambda: world.standing_by() == {"n3"}, 10, "a verdict")
        world.assert_served()
        world.scheduler.sleep(3)
        (advice,) = (" ".join(each.node.explain()) for each in world.hosts if each.is_leader())
        assert "restart n3 before any other host" in advice
        assert "raft backup" not in advice

    world.scheduler.run(run)


@pytest.mark.parametrize("release", ["constant", "py3.15"], ids=["own name", "VersionedFSM"])
def test_an_edit_that_only_changes_the_digest_under_the_same_name_outvotes_nobody(release):
    world = Counters(0, release=release, result=lambda *_: None, hashed="digest")
    n1, _, n3 = world.hosts

    def run():
        usual = world.cluster.machines[0].digest
        world.cluster.machines[0].digest = lambda fsm: usual(fsm) + b", 0" * (fsm.host == "n3")
        world.begin(n1)
        _, (_, differing, _) = n1.call(lambda node: node.compare_replicas(5), 10)
        assert differing == (n3.id,)
        world.scheduler.sleep(5)
        assert not world.standing_by()

    world.scheduler.run(run)


def test_a_stop_reports_that_the_last_two_hosts_of_a_release_differ(caplog):
    world = Counters(0, result=lambda *_: None)
    n1, n2, n3 = world.hosts

    def run():
        world.begin(n3)
        world.release["n1"] = "r2"
        world.restart(n1)
        n3.fsm.total += 100
        world.release["n2"] = "r2"
        world.restart(n2)
        assert sum("no majority has one" in each for each in caplog.messages) == 1

    world.scheduler.run(run)


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_stop_reports_that_the_state_is_too_large_to_compare(caplog, monkeypatch, is_slow):
    monkeypatch.setattr("raft.engine.determinism.state_hash.MAX_STATE_BYTES", 1)
    monkeypatch.setattr(result_comparison, "_SMALL_BYTES", 0)
    world = Counters(0)
    n1, n2, _ = world.hosts

    def run():
        world.begin(n1)
        n1.node._core.fsm.timings.seconds["restore"] = float(is_slow)
        world.restart(n2)
        assert sum("too large to compare" in each for each in caplog.messages) == 1

    world.scheduler.run(run)


def test_a_rebuilt_server_passes_the_verdict_on_its_former_state(monkeypatch):
    monkeypatch.setattr(Refreshes, "on_tick", lambda *_: None)  # so that it gets the log
    world = Counters(0)
    n1, _, n3 = world.hosts

    def run():
        world.begin(n1)
        world.diverge(n3)
        world.odd = set()
        n3.crash()
        n3.disk.wipe()
        n3.start()
        world.scheduler.sleep(10)
        assert not n3.node._core.fsm.checks.outvoting_verdict
        assert (world.standing_by(), n3.fsm.total) == (set(), world.total)

    world.scheduler.run(run)


def assert_a_stop_repairs_the_third_host(world):
    n1, n2, n3 = world.hosts
    n3.fsm.total += 100
    world.restart(n2)
    world.write(n1)
    world.scheduler.sleep(5)
    assert [host.fsm.total for host in world.hosts] == [world.total] * 3


def test_a_stop_compares_a_small_state_whose_callback_refers_to_a_large_object():
    world = Counters(0, result=lambda *_: None)
    callback = partial(len, bytes(17 << 20))

    def run():
        world.begin(world.hosts[0])
        for host in world.hosts:
            host.fsm.callback = callback
        assert_a_stop_repairs_the_third_host(world)

    world.scheduler.run(run)


@pytest.mark.parametrize("slow", [0, 2], ids=["leader", "follower"])
def test_a_stop_compares_a_small_state_on_a_slow_host(slow):
    world = Counters(0, result=lambda *_: None, hashed="digest")

    def run():
        world.begin(world.hosts[0])
        fsm = world.hosts[slow].fsm
        usual, fsm.digest = fsm.digest, lambda: world.scheduler.sleep(2) or usual()
        world.hosts[slow].node._core.fsm.timings.seconds["persist"] = 0.5
        assert_a_stop_repairs_the_third_host(world)

    world.scheduler.run(run)


def test_a_stop_goes_on_and_warns_if_a_hash_never_comes(caplog):
    world = Counters(0, hashed="digest")
    n1, n2, n3 = world.hosts

    def run():
        world.begin(n1)
        n3.fsm.digest = Future
        world.restart(n2)
        assert sum("were not compared in time" in each for each in caplog.messages) == 1
        assert "without a leader's consent" not in caplog.text

    world.scheduler.run(run)


@pytest.mark.parametrize("busy", [0, 2])
def test_a_stop_compares_again_if_a_server_was_taking_a_snapshot(busy):
    world = Counters(0, result=lambda *_: None)
    answers = iter([True])

    def run():
        world.begin(world.hosts[0])
        hasher = world.hosts[busy].node._core.fsm.checks.hasher
        hasher._is_taking_snapshot = lambda: next(answers, False)
        assert_a_stop_repairs_the_third_host(world)

    world.scheduler.run(run)


@pytest.mark.parametrize(
    ("seed", "hashed"), cases(range(3), ["zone", "bit", "none"], always=[(1, "zone")])
)
def test_snapshots_that_differ_harmlessly_cost_neither_a_server_nor_a_long_stop(seed, hashed):
    world = Counters(seed, hashed=hashed)
    n1, n2, _ = world.hosts

    def run():
        world.begin(world.hosts[seed])
        began = world.scheduler.now
        n1.call(lambda node: node.shutdown().result(), 120)
        assert world.scheduler.now - began < 2
        n1.crash()
        world.release["n1"] = "r2"
        n1.start()
        world.await_readiness(n1)
        n2.crash()
        world.scheduler.sleep(3)
        world.assert_served()
        assert world.leader().node._core.result_finding is None

    world.scheduler.run(run)


def test_the_leader_logs_once_that_an_outvoted_server_needs_a_restart(caplog):
    world = Counters(0)
    n1, _, n3 = world.hosts

    def run():
        world.begin(n1)
        world.diverge(n3)
        (text,) = [each for each in caplog.messages if "had one result" in each]
        assert "Fix the cause on n3, and restart" in text
        assert "raft restore" not in text

    world.scheduler.run(run)


@pytest.mark.parametrize(("seed", "size"), cases(range(4), [3, 4, 5], always=[(0, 3)]))
def test_a_majority_always_keeps_applying(seed, size):
    world = Counters(seed, size)

    def run():
        world.begin(world.hosts[0])
        for host in world.hosts[:0:-1]:
            world.odd.add(host.id)
            world.call(world.hosts[0])
            world.scheduler.sleep(5)
        assert len(world.standing_by()) == (size - 1) // 2

    world.scheduler.run(run)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_verdict_is_quick_after_many_harmless_differences(seed):
    world = Counters(seed, result=HARMLESS["duration"], hashed="digest")

    def run():
        world.begin(world.hosts[0])
        for _ in range(40):
            world.write(world.hosts[0])
            world.scheduler.sleep(0.5)
        assert world.diverge(world.hosts[2]) < 2

    world.scheduler.run(run)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_server_that_returns_completes_the_majority(seed):
    world = Counters(seed)
    n1, n2, _ = world.hosts

    def run():
        world.begin(n1)
        n2.crash()
        world.odd = {"n3"}
        world.write(n1, 3)
        world.scheduler.sleep(10)
        assert not world.standing_by()
        n2.start()
        world.cluster.wait_for(lambda: world.standing_by() == {"n3"}, 10, "a verdict")

    world.scheduler.run(run)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_server_without_the_majoritys_snapshot_does_not_use_its_own(seed, monkeypatch):
    monkeypatch.setattr(Refreshes, "on_tick", lambda *_: None)
    world = Counters(seed)
    n1, n2, n3 = world.hosts

    def run():
        world.begin(n1)
        world.odd = {"n3"}
        world.write(n1, 20)
        world.diverge(n3)
        n1.crash()
        n3.crash()
        n2.restart_with_data_loss()
        world.odd = set()
        n3.start()
        world.scheduler.sleep(20)
        assert (n2.fsm.total, n3.fsm.total, world.standing_by()) == (0, 0, {"n3"})
        assert isinstance(world.read(n3), Exception)
        n1.start()
        world.cluster.wait_for(lambda: not world.standing_by(), 60, "the repair")
        world.assert_served()

    world.scheduler.run(run)


@pytest.mark.parametrize("seed", SEEDS)
def test_an_outvoted_leader_does_not_send_its_snapshot_to_a_lagging_voter(seed, monkeypatch):
    monkeypatch.setattr(Refreshes, "on_tick", lambda *_: None)
    world = Counters(seed, 5)
    n1, n2, n3, n4, n5 = world.hosts

    def run():
        world.begin(n1)
        n5.crash()
        world.write(n1, 20)
        n3.call(lambda node: node.snapshot().result(), 60)
        world.diverge(n3)
        assert n3.node._core.raft_log.first_index() > 10  # so its log is of no use to n5
        n4.crash()
        world.write(n1)  # so that only n3 can be elected below
        n1.crash()
        n2.crash()
        n4.start()
        n5.start()
        world.cluster.wait_for(lambda: n5.fsm.total > 1, 60, "a snapshot")
        assert n5.fsm.total >= world.total - 1

    world.scheduler.run(run)


def test_a_restart_repairs_an_outvoted_server_after_the_others_have_lost_the_state():
    world = Counters(0)
    n1, n2, n3 = world.hosts

    def run():
        world.begin(n1)
        world.diverge(n3)
        world.write(n1)
        n1.crash()
        world.odd, world.release["n2"] = set(), "r2"
        n2.crash()
        n2.start()
        world.restart(n3)
        world.assert_served()

    world.scheduler.run(run)


@pytest.mark.parametrize("release", ["r1", ""])
def test_an_outvoted_server_is_not_left_as_the_only_voter(release):
    world = Counters(0, release=release)
    n1, n2, n3 = world.hosts

    def run():
        world.begin(n1)
        world.diverge(n3)
        assert n1.call(lambda node: node.remove_server("n2").result(), 30) == (True, None)
        n2.crash()
        _, error = n1.call(lambda node: node.remove_server("n1").result(), 30)
        assert "the only voter that has the current state" in str(error)
        world.assert_served()

    world.scheduler.run(run)


def test_the_object_of_an_outvoted_server_shows_the_state_of_the_majority():
    world = Counters(0, has_query=False)
    n1, _, n3 = world.hosts

    def run():
        world.begin(n1)
        world.diverge(n3)
        assert (n3.node.is_ready(), n3.fsm.total) == (True, world.total)
        world.write(n3)
        assert (world.standing_by(), n3.fsm.total) == ({"n3"}, world.total)

    world.scheduler.run(run)


@pytest.mark.parametrize(
    ("seed", "hashed", "kind"),
    cases(
        range(2),
        ["snapshot", "digest", "none", "order", "zone", "bit"],
        HARMLESS,
        always=[(0, "order", "zone"), (1, "zone", "text"), (0, "none", "error")],
    ),
)
def test_a_correct_program_keeps_being_served(seed, hashed, kind):
    world = Counters(seed, result=HARMLESS[kind], hashed=hashed)

    def run():
        world.begin(world.hosts[2 * seed])
        for _ in range(8):
            world.write(world.hosts[1])
            world.scheduler.sleep(1.5)
        found = world.standing_by()
        assert len(found) <= (hashed in ("zone", "bit"))
        next(i for i in world.hosts if i.id not in found).crash()
        world.scheduler.sleep(3)
        world.assert_served()

    world.scheduler.run(run)
