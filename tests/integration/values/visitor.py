"""Starts servers, and sends them values as a web worker does. `test_values.py` runs this program.

It is a process of its own, because a failure may be a segmentation fault. Each kind of store has
`put`, which returns the value that `get` must then return. For a missing key, `get` raises
`KeyError`.
"""

import json
import os
import resource
import secrets
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from pickle import PicklingError

import pytest

from raft import AnswerLostError, CommandTooLargeError, RaftClient
from raft.contrib.cachelib import RaftCache
from raft.encoding import guard
from raft.shared import RunNotFoundError, Shared, step, wait_for
from raft.testing.cluster import wait_for as wait_until
from raftsqlite import execute_sql, reading
from tests.integration.values import samples
from tests.integration.values.machines import Documents
from tests.platforms.development.project import free_addresses
from tests.support.spies import record_calls

MACHINES = "tests.integration.values.machines"
REFUSALS = (ValueError, TypeError, OverflowError, RecursionError, sqlite3.Error, PicklingError)
TIMEOUT = 30.0
QUICK_START = "heartbeat_timeout=0.3 election_timeout=0.3 leader_lease_timeout=0.3"


def assert_same(found, expected):
    assert repr(found) == repr(expected), f"{found!a:.200} is not {expected!a:.200}"


class Store:
    app = ""  # without one, a node has only the shared parts

    def __init__(self, address, folder, stack):
        self.folder = folder
        self.client = stack.enter_context(RaftClient(address))
        self.shared = Shared(address)
        stack.callback(self.shared.close)


class HandWritten(Store):
    app = f"{MACHINES}:HandWritten"

    def put(self, key, sample):
        try:
            document = self.client.call(f" {sample.text}".encode())
        except AnswerLostError as error:
            if "deep" not in str(error) and "depth" not in str(error):
                raise
            raise ValueError("the document cannot be returned") from None
        assert_same(document, json.loads(sample.text))
        self.client.call(f"{key} {sample.text}".encode(), operation_id=key)
        return document

    def get(self, key):
        return self.client.query(key.encode())

    def retry(self, key, sample):
        return self.client.call(f"{key} {sample.text}".encode(), operation_id=key)


class Dataclass(Store):
    app = f"{MACHINES}:Documents"

    def put(self, key, sample):
        assert_same(self.retry(key, sample), sample.value)
        assert_same(Documents.get.watch(self.client, key).get(), sample.value)
        return sample.value

    def get(self, key):
        return Documents.connect(self.client).get(key)

    def retry(self, key, sample):
        return Documents.connect(self.client, operation_id=key).put(key, sample.value)


class Tables(Store):
    app = f"{MACHINES}:tables"

    def put(self, key, sample):
        return self.retry(key, sample)

    def get(self, key):
        return json.loads(self.select(key))[0]

    def retry(self, key, sample):
        return self.client.call(f"{key} {sample.text}".encode(), operation_id=key)

    def select(self, key):
        self.client.read_barrier().result(TIMEOUT)
        with reading(self.folder) as db:
            rows = db["documents"].exists() and list(db["documents"].rows_where("key = ?", [key]))
        if not rows:
            raise KeyError(key)
        return rows[0]["value"]


class PlainSQL(Store):
    app = "raftsqlite:sql_machine"
    select = Tables.select

    def put(self, key, sample):
        create = "create table if not exists documents (key primary key, value)"
        insert = "insert into documents values (?, json_extract(?, '$'))"
        execute_sql(self.client, [create, (insert, [key, sample.text])])
        stored = self.select(key)
        # Versions of SQLite differ in how they convert numbers and null characters.
        if isinstance(sample.value, str) and "\0" not in sample.value:
            assert_same(stored, sample.value)
        return stored

    def get(self, key):
        return self.select(key)


class Dict(Store):
    def put(self, key, sample):
        self.shared.dict("documents").set(key, sample.value)
        return sample.value

    def get(self, key):
        return self.shared.dict("documents").items(key)[key]


class Keys(Store):
    def put(self, key, sample):
        self.shared.dict(key).set(sample.value, 1)
        return sample.value

    def get(self, key):
        return self.shared.dict(key).items().popitem()[0]


class Queue(Store):
    def put(self, key, sample):
        self.shared.queue(key).put(sample.value)
        return sample.value

    def get(self, key):
        if not len(queue := self.shared.queue(key)):
            raise KeyError(key)
        work = queue.take(wait=TIMEOUT)
        work.put_back()
        return work.value


class Counter(Store):
    def put(self, key, sample):
        total = self.shared.counter(key).add(sample.value)
        assert total == sample.value
        return total

    def get(self, key):
        return self.shared.counter(key).add(0)


class Cache(Store):
    def __init__(self, address, folder, stack):
        super().__init__(address, folder, stack)
        self.cache = RaftCache(address, wait=TIMEOUT, default_timeout=0)

    def put(self, key, sample):
        if not self.cache.set(key, sample.value):
            raise ValueError("the value was not stored")
        return sample.value

    def get(self, key):
        if not self.cache.has(key):
            raise KeyError(key)
        return self.cache.get(key)


class Arguments(Store):
    """The value is an argument of a run and of a step, and the result of both."""

    def __init__(self, address, folder, stack):
        super().__init__(address, folder, stack)

        def echo(value):
            return value

        def document(value, is_asked=False):
            return step(echo, wait_for("value") if is_asked else value)

        self.function = self.shared.durable(name="document", tries=1)(document)
        stack.enter_context(self.shared.work())

    def put(self, key, sample):
        self.function.using(id=key).start(sample.value)
        return sample.value

    def get(self, key):
        try:
            return self.function.run(key).result(TIMEOUT)
        except RunNotFoundError:
            raise KeyError(key) from None


class Answers(Arguments):
    def put(self, key, sample):
        run = self.function.using(id=key).start(None, True)
        try:
            run.answer("value", sample.value)
        except ValueError:
            assert run.answer("value", "refused")  # so the first answer had no effect
            raise
        return sample.value

    def get(self, key):
        if (value := super().get(key)) == "refused":
            raise KeyError(key)
        return value


STORES = {
    each.__name__: each
    for each in (
        *(HandWritten, Dataclass, Tables, PlainSQL),
        *(Dict, Keys, Queue, Counter, Cache, Arguments, Answers),
    )
}


@contextmanager
def serving(kind, members):
    """Run the servers, and yield a store on the first. All of them must live to the end."""
    variables = {
        "RAFT_APP": kind.app,
        "SECRET_FILE": "secret",
        "MEMBERS": ",".join(f"{name}={address}" for name, address in members.items()),
        "RAFT_CONFIG": QUICK_START if len(members) == 1 else "",
    }
    with ExitStack() as stack:
        nodes = []
        for name in members:
            own = {"HOST": name, "FOLDER": os.path.abspath(name), "RAFT_SOCKET": f"{name}.sock"}
            command = [sys.executable, "-m", "raft", "serve"]
            node = subprocess.Popen(command, env=os.environ | variables | own)
            nodes.append(stack.enter_context(node))
            stack.callback(node.kill)
        await_ready(members)
        yield kind("unix://" + os.path.abspath("n1.sock"), "n1", stack)
        await_ready(members)
        assert [node.poll() for node in nodes] == [None] * len(nodes)


def await_ready(names):
    for name in names:
        with RaftClient("unix://" + os.path.abspath(f"{name}.sock")) as client:
            client.wait_for_leader(TIMEOUT)
            wait_until(client.is_ready, TIMEOUT)


def send(store, key, sample, stored):
    """Return False if the value is refused, and else add it to `stored`."""
    print("sending", ascii(sample.name), flush=True)
    try:
        stored[key] = sample, store.put(key, sample)
    except (*REFUSALS, CommandTooLargeError):
        return False
    return True


def assert_absent(store, key):
    with suppress(KeyError):
        found = store.get(key)
        assert isinstance(store, Counter), f"a refused value was stored: {found!a:.200}"
        assert found == 0


def assert_kept(store, stored, *, retries=False):
    for key, (sample, expected) in stored.items():
        print("reading", ascii(sample.name), flush=True)
        assert_same(store.get(key), expected)
        if retries and hasattr(store, "retry"):
            assert_same(store.retry(key, sample), expected)


def check_troublesome(kind, values):
    """Each value is refused with no effect, or survives a query, a restart and a backup."""
    members, stored = {"n1": free_addresses(1)[0]}, {}
    with serving(kind, members) as store:
        for number, sample in enumerate(values):
            if not send(store, key := f"key-{number}-", sample, stored):
                assert_absent(store, key)
        assert stored, "every value was refused"
        assert_kept(store, stored, retries=True)
        store.client.save_backup("backup.raft")  # which takes a snapshot
    with serving(kind, members) as store:
        assert_kept(store, stored, retries=True)
        store.client.restore_backup("backup.raft")
        assert_kept(store, stored)
    print(f"{kind.__name__} kept {len(stored)} of {number + 1} values")


def check_oversized(kind):
    """Each value is refused or stored after a bounded walk, by processes that have 1 GiB each."""
    resource.setrlimit(resource.RLIMIT_DATA, (1 << 30, 1 << 30))
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with serving(kind, members) as store:
        for number, sample in enumerate(samples.oversized()):
            with pytest.MonkeyPatch.context() as patch:
                visited, stored = record_calls(patch, guard, "_children"), {}
                is_stored = send(store, key := f"key-{number}-", sample, stored)
            print(f"{is_stored=} after {len(visited):,} containers")
            assert len(visited) < 500_000  # as many as the deepest value has
            if is_stored:
                assert "decimal" in sample.name  # some stores keep it as a text or a float
                assert_kept(store, stored)
            else:
                assert_absent(store, key)


def main():
    name, seed = sys.argv[1:]
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    Path("secret").touch(0o600)
    Path("secret").write_text(secrets.token_hex(32))
    if seed == "oversized":
        check_oversized(STORES[name])
    else:
        check_troublesome(STORES[name], samples.troublesome(int(seed), 40))


if __name__ == "__main__":
    main()
