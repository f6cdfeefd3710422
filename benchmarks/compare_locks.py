"""The lock-holding subprocess of `benchmarks.compare`. It uses each system's standard client.

    python -m benchmarks.compare_locks KIND ADDRESS NAME TTL

It prints a line when it starts waiting, when it acquires the lock, and when it loses the lock.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from raft.shared import Shared

POLL_INTERVAL = 0.1  # seconds between attempts, matching the default of redis-py's lock
Renew = Callable[[], object]
"""A function that renews a lock, or only checks it if the client renews in the background.

It raises or returns False if the lock was lost.
"""


def _ours(address: str, name: str, ttl: float) -> Renew:
    lock = Shared(address).lock(name, ttl=ttl).__enter__()
    return lock.check


def _redis(address: str, name: str, ttl: float, *, replicas: int = 0) -> Renew:
    redis = importlib.import_module("redis")
    client = redis.Redis.from_url(address, single_connection_client=True)  # WAIT is per connection
    lock = client.lock(name, timeout=ttl)
    while True:
        try:
            lock.acquire()
        except redis.ReadOnlyError:  # a replica that is not promoted yet
            time.sleep(POLL_INTERVAL)
            continue
        if not replicas or client.wait(replicas, 1000) >= replicas:
            renew: Renew = lock.reacquire
            return renew
        lock.release()


def _postgres(address: str, name: str, ttl: float) -> Renew:
    psycopg = importlib.import_module("psycopg")
    while True:
        try:
            connection = psycopg.connect(address, autocommit=True)
            connection.execute(f"SET idle_session_timeout = {ttl * 1000:.0f}")
            connection.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
        except psycopg.OperationalError:  # the server is restarting
            time.sleep(POLL_INTERVAL)
        else:
            return partial(connection.execute, "SELECT 1")


def _etcd(address: str, name: str, ttl: float) -> Renew:
    """Replace this process with `etcdctl lock`, which prints a line when it acquires the lock."""
    os.execvp("etcdctl", ["etcdctl", f"--endpoints={address}", "lock", f"--ttl={ttl:.0f}", name])


def _zookeeper(address: str, name: str, ttl: float) -> Renew:
    client = importlib.import_module("kazoo.client").KazooClient(address, timeout=ttl)
    client.start()
    client.Lock(f"/{name}").acquire()
    states: list[str] = []
    client.add_listener(states.append)
    return lambda: "LOST" not in states


def _pysyncobj(address: str, name: str, ttl: float) -> Renew:
    member = importlib.import_module("benchmarks.pysyncobj_member")
    failure = importlib.import_module("pysyncobj").SyncObjException
    folder = Path(f"client{os.getpid()}")
    folder.mkdir()
    node = member.Counter(None, address.split(","), folder, quick=False, ttl=ttl)
    while True:
        try:
            if node.locks[0].tryAcquire(name, sync=True, timeout=ttl / 2):
                return lambda: node.locks[0].isAcquired(name)
        except failure:  # no leader
            pass
        time.sleep(POLL_INTERVAL)


ACQUIRE_FUNCTIONS: dict[str, Callable[[str, str, float], Renew]] = {
    "ours": _ours,
    "redis": _redis,
    "redis-wait": partial(_redis, replicas=1),
    "postgres": _postgres,
    "etcd": _etcd,
    "zookeeper": _zookeeper,
    "pysyncobj": _pysyncobj,
}
_PACKAGES = {
    "redis": "redis",
    "redis-wait": "redis",
    "postgres": "psycopg",
    "zookeeper": "kazoo.client",
    "pysyncobj": "benchmarks.pysyncobj_member",
}


def main() -> None:
    """Take the lock, and renew it every third of its TTL."""
    kind, address, name, ttl = sys.argv[1:]
    if kind in _PACKAGES:  # import now, so that the import is not timed as part of the takeover
        importlib.import_module(_PACKAGES[kind])
    print("waiting", flush=True)
    renew = ACQUIRE_FUNCTIONS[kind](address, name, float(ttl))
    print("taken", flush=True)
    try:
        while renew() is not False:
            time.sleep(float(ttl) / 3)
    except Exception as error:  # noqa: BLE001 - each client has its own errors
        print(repr(error), file=sys.stderr)
    print("lost", flush=True)


if __name__ == "__main__":
    main()
