"""Less common uses of locks, queues, dicts, limits and caches. Needs Django and cachelib."""
import contextlib
import copy
import hashlib
import multiprocessing
import os
import pickle
import socket
import subprocess
import sys
import tempfile
import threading

from django.conf import settings

from raft.client import RaftClient
from raft.contrib import cachelib
from raft.contrib.django.cache import RaftCache
from raft.errors import InvalidConfigError, NotAppliedError
from raft.shared import LeaseLostError, Shared


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    sys.exit(f"no {kind.__name__}")


def locks():
    lock = shared.lock("report")
    with lock as held:
        token = lock.token
    assert lock.token == held.token == token > 0 and lock.until > 0 and not lock.is_held()

    # A request takes a lock, and a background thread releases it.
    first = shared.lock("export")
    first.__enter__()
    threading.Timer(0.3, first.__exit__, (None, None, None)).start()
    with shared.lock("export") as second:
        assert second.token > first.token

    with raises(KeyError), lock:
        lock.__exit__(None, None, None)
        raise KeyError


def dicts():
    flags = shared.dict("flags")
    flags.set("beta", [1])
    local = flags.copy()
    for frozen in (copy.copy(local), copy.deepcopy(local), pickle.loads(pickle.dumps(local))):
        assert type(frozen) is dict and frozen == {"beta": [1]}
    with contextlib.closing(flags.watch(since=0)) as changes:
        assert next(changes).value == [1]
    assert list(changes) == []

    assert shared.counter("bytes").add(2.0) == flags.count("seen", 2.0) == 2
    assert shared.counter("bytes").add(2**62) == 2**62 + 2


def queues():
    mails = shared.queue("mails", lease=None)
    mails.put("bad")
    with raises(KeyError), mails.take(5) as work:
        raise KeyError
    work.done()  # discards it
    with raises(LeaseLostError):
        work.done()

    def in_a_block(work):
        with work:
            pass

    for finish in (in_a_block, type(work).done):
        mails.put("for a child")
        child = multiprocessing.get_context("fork").Process(target=finish, args=(mails.take(5),))
        child.start()
        child.join(60)
        assert child.exitcode == 0 and len(mails) == 0

    for name in ("", b"ann"):
        limit = shared.rate_limit(name, 1, per=600)
        assert limit.hit() == 0 and limit.hit() > 0


def connections():
    with raises(InvalidConfigError):
        Shared("unix://raft.sock")
    with RaftClient(address) as client:
        given = Shared(client)
        given.close()
        assert given.counter("visits").add() == 1


def caches():
    settings.configure()
    hashed = {"KEY_FUNCTION": lambda *parts: hashlib.sha256(repr(parts).encode()).hexdigest()}
    pages = RaftCache(address, hashed)
    pages.set("hits", 1)
    assert pages.incr("hits", 2.0) == 3
    pages.clear()
    assert pages.get("hits") is None and pages.add("hits", 7) and pages.get("hits") == 7

    # As 8be7f14 stored them: bytes that the application has pickled itself, and plain values.
    cart = pickle.dumps({"tea": 2})
    shared.dict("cache").update({"cart": cart, "title": "Tea", "sizes": [1, 2]})
    shared.dict("django cache").set(":1:cart", cart)
    assert cachelib.RaftCache(address).get("cart") == cart
    assert RaftCache(address, {}).get("cart") == cart
    pickling = cachelib.RaftCache(address, serializer=pickle)
    assert pickling.get_many("cart", "title", "sizes") == [{"tea": 2}, "Tea", [1, 2]]


def done_after_a_restart():
    orders = Shared(address, timeout=3).queue("orders", lease=600)
    orders.put("tea")
    work = orders.take(5)
    stop()
    with raises(NotAppliedError):
        work.done()
    start()
    work.done()
    assert len(orders) == 0


def start():
    command = [sys.executable, "-m", "raft", "serve", "raft.shared:make_node"]
    services.append(subprocess.Popen(command, env=os.environ | node, cwd=base, stderr=subprocess.DEVNULL))
    shared.counter("starts").add()


def stop():
    services[-1].terminate()
    services[-1].wait(60)


with socket.socket() as s:
    s.bind(("127.0.0.1", 0))
    members = f"n1=127.0.0.1:{s.getsockname()[1]}"
with tempfile.TemporaryDirectory() as base:
    address = f"unix://{base}/raft.sock"
    node, services = {"HOST": "n1", "MEMBERS": members, "FOLDER": f"{base}/data/n1", "RAFT_SOCKET": address}, []
    shared = Shared(address, timeout=60)
    try:
        start()
        for check in (queues, locks, dicts, connections, caches, done_after_a_restart):
            check()
    finally:
        stop()
