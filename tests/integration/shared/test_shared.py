"""Test shared dicts, counters and locks on three nodes in one process."""

import pickle
import threading
from argparse import Namespace
from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from decimal import Decimal
from pathlib import Path

import pytest
from freezegun import freeze_time

from examples.ports import free_address
from raft.cli.admin import status
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError
from raft.sessions import _check_id
from raft.shared import (
    LockLostError,
    LockTakenError,
    Shared,
    SharedMachine,
    VersionError,
    make_node,
)
from raft.shared.fsm.commands import DeleteKeys
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3, make_fsm=SharedMachine) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def hosts(cluster: Cluster) -> list[Shared]:
    """What a process on each host uses."""
    return [Shared(member.node, timeout=WAIT_TIMEOUT) for member in cluster.members.values()]


# ---- dicts ----


def test_dict_writes_are_visible_on_other_hosts(hosts: list[Shared]) -> None:
    here, there, _ = (host.dict("prices") for host in hosts)
    first = here.set("tea", {"price": 3, "from": ["Assam"]})

    assert there.get("tea") == {"price": 3, "from": ["Assam"]}
    assert there.get("milk", "none") == "none"
    assert there.update({"milk": 1, "tee": None}) > first
    assert here.items("te") == {"tea": {"price": 3, "from": ["Assam"]}, "tee": None}
    assert list(here.items(after="milk", most=1)) == ["tea"]
    assert here.get_many(["milk", "honey"]) == {"milk": 1}
    assert here.delete("milk") is True
    assert there.delete("milk") is False
    assert there.clear() == 2
    assert here.items() == {}


def test_a_version_keeps_others_changes(hosts: list[Shared]) -> None:
    mine, yours, _ = (host.dict("stock") for host in hosts)
    version = mine.set("tea", 5)
    later = yours.set("tea", 4, if_version=version)

    with pytest.raises(VersionError, match=f"has version {later} now") as caught:
        mine.set("tea", 9, if_version=version)
    assert (caught.value.entry.value, caught.value.entry.version) == (4, later)
    with pytest.raises(VersionError):
        mine.set("tea", 9, if_version=0)
    assert mine.add("tea", 9) is False
    assert mine.delete("tea", if_version=version) is False
    assert mine.delete("tea", if_version=later) is True
    assert mine.add("tea", 9) is True


@pytest.mark.slow
def test_no_change_is_lost_when_all_compute_at_once(hosts: list[Shared]) -> None:
    def work(host: Shared) -> None:
        for _ in range(20):
            host.dict("sums").change("all", lambda old: (old or 0) + 1)
            host.counter("all").add()

    threads = [threading.Thread(target=work, args=(host,)) for host in hosts]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert hosts[0].dict("sums").get("all") == hosts[1].counter("all").get() == 60


@pytest.mark.slow
def test_a_key_with_a_ttl_expires_in_an_idle_cluster(hosts: list[Shared]) -> None:
    codes = hosts[0].dict("codes")
    codes.set("a", 1, ttl=0.3)
    codes.update({"b": 2, "c": 3}, ttl=100)
    entry = codes.entry("b")
    assert entry is not None
    assert 90 < (entry.expires_in or 0) <= 100

    wait_for(lambda: hosts[1].dict("codes").get("a") is None, WAIT_TIMEOUT, "its end")

    with freeze_time() as clock:
        assert codes.touch("b", 30)
        assert not codes.touch("a", 30)
        clock.tick(30)
        assert codes.items() == {"c": 3}


def test_a_watcher_and_a_copy_follow_all_hosts(hosts: list[Shared]) -> None:
    flags = hosts[0].dict("flags")
    version = flags.set("dark", True)
    copy = hosts[1].dict("flags").copy()
    assert copy == {"dark": True}
    news = hosts[2].dict("flags").watch("d", since=version)

    flags.set("other", 1)
    flags.set("dark", False)
    flags.delete("dark")
    flags.set("d2", None)

    told = [next(news) for _ in range(3)]
    assert [(each.key, each.value, each.why) for each in told] == [
        ("dark", False, "set"),
        ("dark", None, "deleted"),
        ("d2", None, "set"),
    ]
    wait_for(lambda: copy == {"other": 1, "d2": None}, WAIT_TIMEOUT, "the copy")


def test_a_copy_is_copied_and_pickled_as_a_plain_dict(hosts):
    flags = hosts[0].dict("flags")
    flags.set("beta", [1])
    local = flags.copy()

    for frozen in (deepcopy(local), pickle.loads(pickle.dumps(local))):
        assert (type(frozen), frozen) == (dict, {"beta": [1]})
        assert frozen["beta"] is not local["beta"]


def test_a_watcher_begins_at_the_call_and_can_be_closed(hosts):
    flags = hosts[0].dict("flags")
    with closing(flags.watch()) as changes:
        flags.set("dark", True)
        assert next(changes).key == "dark"

    assert list(changes) == []


@pytest.mark.parametrize("amount", [2.0, Decimal("2.00"), True, 2**62, -(10**400)], ids=type)
def test_any_whole_number_is_counted_exactly(hosts, amount):
    counter = hosts[0].counter("bytes")
    counter.add(2**60 + 1)

    assert counter.add(amount) == counter.get() == 2**60 + 1 + int(amount)


def test_an_amount_that_would_be_cut_or_unreadable_is_refused(hosts):
    counter = hosts[0].counter("bytes")
    for amount in (0.5, Decimal("1.5"), float("nan"), float("inf"), "2", None):
        with pytest.raises(TypeError, match="must be a whole number"):
            counter.add(amount)
    with pytest.raises(ValueError, match="too large"):
        counter.add(1 << 200_000)

    assert counter.get() == 0


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), 1e12, "3"])
def test_a_time_to_live_that_cannot_be_is_refused(hosts: list[Shared], ttl: float) -> None:
    with pytest.raises(InvalidConfigError, match="ttl must be a number of seconds above 0"):
        hosts[0].dict("codes").set("x", 1, ttl=ttl)
    with pytest.raises(InvalidConfigError, match="ttl"):
        hosts[0].lock("x", ttl=ttl)


@pytest.mark.parametrize(
    "name", ["\u5c71\u7530\u3000\u592a\u90ce", "mi\u200cravam", "a\xa0b", "\U0001fae8"], ids=ascii
)
def test_a_name_may_be_written_in_any_language(hosts: list[Shared], name: str) -> None:
    with hosts[0].lock(name):
        hosts[0].counter(name).add(2)

    assert hosts[1].counter(name).get() == 2
    _check_id("operation_id", name)


@pytest.mark.parametrize("name", ["a\nb", "\x1b[2J", "a\u202eb", "a\u2028b", "\ud83d"], ids=ascii)
def test_a_name_with_a_control_character_is_rejected(hosts: list[Shared], name: str) -> None:
    with pytest.raises(ValueError, match="cannot be printed"):
        hosts[0].counter(name)


def test_invalid_values_and_dict_names_are_rejected(hosts: list[Shared]) -> None:
    values = hosts[0].dict("values")
    with pytest.raises(ValueError, match="is not plain data"):
        values.update({"a": 1, "b": object()})
    for name in ("", "a\nb", "x" * 2000):
        with pytest.raises(ValueError, match="the name of a dict"):
            hosts[0].dict(name)
    values.set('odd "/\\\0 ü', 1)
    assert values.items() == {'odd "/\\\0 ü': 1}


# ---- locks ----


@pytest.mark.slow
def test_one_owner_at_a_time_and_tokens_rise(hosts: list[Shared]) -> None:
    tokens, owners = [], []

    def work(host: Shared) -> None:
        for _ in range(5):
            with host.lock("report") as lock:
                owners.append(1)
                assert len(owners) == 1
                lock.check()
                tokens.append(lock.token)
                owners.pop()

    threads = [threading.Thread(target=work, args=(host,)) for host in (*hosts, hosts[0])]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(tokens) == 20
    assert tokens == sorted(set(tokens))


def test_a_waiter_acquires_the_lock_soon_after_its_release(
    hosts: list[Shared], monkeypatch
) -> None:
    monkeypatch.setattr("raft.shared.client.connection._ACQUIRE_RETRY_INTERVAL", 3600.0)
    acquired = threading.Event()

    def wait() -> None:
        with hosts[1].lock("soon", ttl=3600.0):
            acquired.set()

    with hosts[0].lock("soon", ttl=3600.0):
        waiting = threading.Thread(target=wait, daemon=True)
        waiting.start()
        with pytest.raises(LockTakenError, match=r"could not acquire lock/soon within 0\.2 s"):
            hosts[2].lock("soon", wait=0.2).__enter__()

    assert acquired.wait(WAIT_TIMEOUT)
    waiting.join()


def test_a_semaphore_has_so_many_places(hosts: list[Shared]) -> None:
    with hosts[0].semaphore("mailer", 2), hosts[1].semaphore("mailer", 2) as second:
        with pytest.raises(LockTakenError):
            hosts[2].semaphore("mailer", 2, wait=0.1).__enter__()
        assert second.is_held()


@pytest.mark.slow
def test_a_lock_is_renewed_and_one_that_was_lost_says_so(hosts: list[Shared]) -> None:
    lost = threading.Event()
    lock = hosts[0].lock("long", ttl=1.0, on_lost=lost.set)
    lock.__enter__()
    first_end = lock.until
    wait_for(lambda: lock.until > first_end + 1.0, WAIT_TIMEOUT, "renewals beyond the first second")
    lock.check()

    hosts[0]._parts.apply(DeleteKeys("lock/long", None, None))  # as if its time had passed

    assert lost.wait(WAIT_TIMEOUT)
    assert not lock.is_held()
    with pytest.raises(LockLostError, match="was not renewed for 1 s"):
        lock.__exit__(None, None, None)


def test_status_tells_what_the_parts_hold(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.leader().node
    Shared(node, timeout=WAIT_TIMEOUT).dict("prices").update(
        {str(number): 0 for number in range(30)}
    )
    for number in range(9):
        Shared(node, timeout=WAIT_TIMEOUT).counter(f"c{number}").add()

    address = f"unix://{tmp_path}/socket"
    with Endpoint(node, address), RaftClient(address) as client:
        text, data, *_ = status(client, Namespace())

    assert "shared parts: 0.0 MB, dict/prices: 30, counter/c0: 1, " in text
    assert "and 2 more" in text
    assert data["shared"]["keys"]["dict/prices"] == 30


@pytest.mark.slow
def test_a_host_may_have_many_processes_that_write(cluster: Cluster, tmp_path: Path) -> None:
    address = f"unix://{tmp_path}/socket"
    with Endpoint(cluster.leader().node, address):
        processes = [Shared(address, timeout=WAIT_TIMEOUT) for _ in range(100)]
        for _ in range(2):
            for process in processes:
                process.counter("all").add()

        sessions = [process._parts.node._sequence_numbers._session for process in processes]
        known = cluster.leader().fsm._sessions
        assert [session for session in sessions if session not in known] == []
        for process in processes:
            process.close()


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o644])
def test_a_secret_that_others_may_read_is_warned_of(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int
) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(bytes(range(32)))
    secret.chmod(mode)
    files = {"SECRET_FILE": str(secret), "FOLDER": f"{tmp_path}/n1"}

    with make_node({"HOST": "n1", "MEMBERS": f"n1={free_address()}", **files}):
        is_warned = (
            f"the secret is readable by other users (fix with chmod 600) path={secret}"
            in caplog.text
        )

    assert is_warned == (mode != 0o600)
