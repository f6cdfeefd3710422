"""The parts of `raft.shared` as a released state leaves them on disk, for `make` and `check`."""

import time
from contextlib import suppress
from typing import Any

from raft import Raft
from raft.contrib.cachelib import RaftCache
from raft.shared import LockTakenError, Shared

LONG = 1e8  # seconds: three years of the log's time, which stands still while nobody runs


def fill(node: Raft) -> None:
    """Use all parts, and leave locks held, an item taken, and things that end."""
    shared = Shared(node)
    prices = shared.dict("prices")
    prices.update({"tea": 3, "salt": [1, 2.5, None, "é", b"\0", {"a": True}], "gone": 1})
    prices.set("rice", 7, ttl=LONG)
    prices.delete("gone")
    for _ in range(3):
        shared.counter("invoice").add()
    for name, most in (("held", 1), ("mailer", 3), ("mailer", 3)):
        shared.lock(name, most, ttl=LONG).__enter__()  # its process ends without leaving it
    with shared.lock("free") as lock:
        prices.set("token", lock.token)
    mails = shared.queue("mails", lease=LONG)
    for each in ("a", "b", "c"):
        mails.put({"to": each})
    mails.take()
    with suppress(KeyError), mails.take():
        raise KeyError("it goes back")
    while not shared.rate_limit("login", 2, per=LONG).hit():
        pass
    RaftCache(node, 0).set("session", {"user": 17})
    job = shared.run_on_one("cleanup", lambda _: None, every=1)
    while job.last() != "done":
        time.sleep(0.05)
    job.stop()


def look(node: Raft) -> dict[str, Any]:
    """Return what the parts hold; it takes what can be taken."""
    shared = Shared(node, timeout=20)
    prices, keys = shared.dict("prices"), dict(shared.sizes()["keys"])
    entries = {key: prices.entry(key) for key in prices.items()}
    token = entries.pop("token").value
    with shared.lock("free", wait=0) as lock:
        is_later = lock.token > token
    items = []
    with suppress(TimeoutError):
        while True:
            with shared.queue("mails").take(wait=0) as mail:
                items.append([mail.value, mail.tries])
    return {
        "keys": keys,
        "entries": {k: [repr(e.value), e.version, bool(e.expires_in)] for k, e in entries.items()},
        "counter": shared.counter("invoice").add(),
        "free places": [_free(shared, name, most) for name, most in (("held", 1), ("mailer", 3))],
        "a later owner has a higher token": is_later,
        "items that nobody has": items,
        "limit is reached": shared.rate_limit("login", 2, per=LONG).hit() > 0,
        "cache": repr(RaftCache(node).get("session")),
        "jobs": [job[1] for job in shared.dict("raft jobs").items().values()],
    }


def _free(shared: Shared, name: str, most: int) -> int:
    """Count how many may have a lock now."""
    count = 0
    with suppress(LockTakenError):
        while True:
            shared.lock(name, most, ttl=LONG, wait=0).__enter__()
            count += 1
    return count
