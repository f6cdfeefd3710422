"""Test which state machines RAFT_TEST_REPLAY accepts, and what it says about the others."""

import datetime
import gzip
import json
import pickle
import random
import sys
import threading
import time
import uuid
import warnings
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import date
from time import time_ns
from unittest import mock

import pytest
from freezegun import freeze_time

from raft import ExactlyOnce, InvalidConfigError
from raft.contrib.testing import FreshNode
from raft.shared import Shared, SharedMachine
from raft.state import StateMachine, command, query
from raft.testing.determinism import NotDeterministicError
from raftsqlite import SQLiteFSM

pytestmark = pytest.mark.slow

SENT = []


def send(text):
    SENT.append(text)


@pytest.fixture(autouse=True)
def _replay(monkeypatch):
    monkeypatch.setenv("RAFT_TEST_REPLAY", "1")
    SENT.clear()


@contextmanager
def checked(make, *, is_copied=False):
    with FreshNode() as fresh, fresh.serving():
        yield fresh.start(ExactlyOnce(make(fresh.folder)), None if is_copied else make)
        fresh.check()


def use(make, **options):
    with checked(make, **options) as node:
        for data in b"z", b"a", b"m":
            node.call(data)
            node.query(b"")


class Blog:
    def __init__(self, _=None, value=lambda: 1):
        self.posts, self.count, self.value, self.lock = {}, 0, value, threading.Lock()

    def apply(self, log):
        self.count += 1  # a statistic, unless a subclass reads it
        self.posts[self.key(log)] = (self.value(), log.appended_at)

    def key(self, log):
        return log.data.decode()

    def query(self, question):
        return list(self.posts.values())

    def snapshot(self):
        return json.dumps(self.posts, sort_keys=True).encode()

    def restore(self, reader):
        self.posts = json.load(reader)


SOURCES = {
    "uuid4": lambda: uuid.uuid4().hex,
    "random": lambda: random.random() + 1,
    "time": lambda: int(time.time()),
    "time_ns": lambda: time_ns() // 10**12,
    "strftime": lambda: time.strftime("%Y"),
    "now": lambda: datetime.datetime.now(datetime.UTC).year,
    "today": lambda: str(date.today()),
}


@pytest.mark.parametrize("name", SOURCES)
def test_a_random_value_or_a_clock_in_the_state_is_named(name):
    before = time.time, time_ns, datetime, date

    with pytest.raises(NotDeterministicError, match=f"command 1, b'z'.*`posts`.*`{name}`"):
        use(lambda _: Blog(value=SOURCES[name]))

    assert (time.time, time_ns, datetime, date) == before


def test_freezegun_does_not_hide_a_clock():
    blog = checked(lambda _: Blog(value=SOURCES["today"]))

    with pytest.raises(NotDeterministicError, match="today"), blog as node, freeze_time():
        node.call(b"a")


def test_a_machine_without_a_factory_is_copied():
    with pytest.raises(NotDeterministicError, match="uuid4"):
        use(lambda _: Blog(value=SOURCES["uuid4"]), is_copied=True)


class IntegerKeys(Blog):
    def key(self, log):
        return len(self.posts)


class CountInKeys(Blog):
    def key(self, log):
        return str(self.count)


class CountInUnusedQuery(Blog):
    def query(self, question):
        return question and self.count


class CountInResult(Blog):
    def apply(self, log):
        super().apply(log)
        return self.count


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (IntegerKeys, "command 1, b'z'.* key 0 in `posts` into a string"),
        (CountInKeys, "command 2, b'a'.* differs in `posts`.*`count`"),
        (CountInUnusedQuery, "command 1, b'z'.* forget the field `count`"),
        (CountInResult, "command 2, b'a'.* with 1 instead of 2.*`count`"),
        (lambda _: Blog(value=set), "command 1, b'z'.* not JSON serializable"),
    ],
)
def test_a_lossy_snapshot_is_explained(make, message):
    with pytest.raises(NotDeterministicError, match=message):
        use(make)


def test_a_restore_that_merges_is_explained():
    class Merging(Blog):
        def apply(self, log):
            self.posts = {self.key(log): 1}

        def restore(self, reader):
            self.posts.update(json.load(reader))

    with pytest.raises(NotDeterministicError, match=r"`posts`.*must replace it"):
        use(Merging)


class Post:
    def __init__(self, text, siblings):
        self.text, self.siblings = text, siblings


class PickledSet(Blog):
    def apply(self, log):
        posts = self.posts.setdefault(1, set())
        posts.update(Post(f"{log.data}{number}", posts) for number in range(9))
        return ",".join(each.text for each in posts)

    def snapshot(self):
        return gzip.compress(pickle.dumps((self.posts, time.time())))

    def restore(self, reader):
        self.posts, self.saved_at = pickle.loads(gzip.decompress(reader.read()))


class Timed(Blog):
    def apply(self, log):
        self.began = datetime.datetime.now(datetime.UTC)
        assert isinstance(self.began, datetime.datetime)
        super().apply(log)
        return (datetime.datetime.now(datetime.UTC) - self.began).total_seconds()

    def query(self, question):
        return random.choice(sorted(self.posts))


class CountedQueries(Blog):
    hits = 0

    def query(self, question):
        self.hits += 1
        return self.hits


class GlobalState(Blog):
    def apply(self, log):
        send(log.data)
        return len(SENT) % 2


@pytest.mark.parametrize("make", [Blog, PickledSet, Timed, CountedQueries, GlobalState])
def test_harmless_differences_pass_and_only_the_lost_statistic_gets_a_warning(make, recwarn):
    warnings.simplefilter("error")
    use(make)

    names = [str(each.message).split("`")[1] for each in recwarn]
    assert names == ([] if make in (PickledSet, GlobalState) else ["count"])


@dataclass
class Shelves:
    orders: list = field(default_factory=list)
    gifts: dict = field(default_factory=dict)
    cache: list = field(default_factory=list)


def test_a_lost_attribute_is_named_however_a_query_reaches_it(recwarn):
    class Shop:
        def __init__(self, _):
            self.state = Shelves()

        def apply(self, log):
            self.state.orders.append((1, 2))
            self.state.gifts[log.data] = 25
            self.state.cache.append(1)

        def snapshot(self):
            return json.dumps(self.state.orders).encode()

        def restore(self, reader):
            self.state = Shelves(json.load(reader))

    with checked(Shop) as node:
        node.call(b"a")
        node.call(b"b")

    assert [str(each.message).split("`")[1] for each in recwarn] == ["state.gifts"]


@dataclass
class Bank(StateMachine):
    entries: list = field(default_factory=list)

    @command
    def pay(self, amount: int) -> None:
        if amount == 0:
            raise ValueError("nothing to pay")
        self.entries.append([amount, self.now])
        if amount < 0:
            raise ValueError("negative")

    @command
    def label(self, is_random: bool) -> None:
        self.entries.insert(0, uuid.uuid4() if is_random else set())

    @query
    def smallest(self) -> list:
        self.entries.sort()
        return self.entries[0]


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda bank: bank.smallest(), "query b'@smallest {}' changes the state"),
        (lambda bank: bank.label(True), "`uuid4` in Bank.label"),
        (lambda bank: bank.label(False), r"Bank.entries\[0\]: set cannot be stored"),
    ],
)
def test_a_mistake_in_a_dataclass_fails_the_test(mistake, message):
    def run_test():
        with checked(lambda _: Bank(), is_copied=True) as node:
            bank = Bank.connect(node)
            bank.pay(2)
            bank.pay(1)
            mistake(bank)

    with pytest.raises(NotDeterministicError, match=message):
        run_test()


@pytest.mark.parametrize("amount", [0, -1])
def test_a_dataclasses_command_that_raises_is_no_mistake(amount, recwarn):
    with checked(lambda _: Bank()) as node:
        Bank.connect(node).pay(1)
        with pytest.raises(ValueError, match=r"nothing|negative"):
            Bank.connect(node).pay(amount)
        assert Bank.connect(node).smallest()[0] == 1

    assert not recwarn


def database(value):
    def apply(db, command):
        db.execute("insert into posts values (?, random(), datetime('now'))", [value()])

    return lambda folder: SQLiteFSM(folder, apply, migrations=["create table posts (a, b, c)"])


def test_a_database_is_compared_by_its_digest():
    with checked(database(int)) as node:
        node.call(b"a")

    wrong = checked(database(SOURCES["time"]))
    with pytest.raises(NotDeterministicError, match=r"`digest`.*`time`"), wrong as node:
        node.call(b"a")


class Mailer(Blog):
    def apply(self, log):
        send(log.data)


@pytest.mark.parametrize("fake", [mock.Mock(), lambda _: None, [].append])
def test_a_side_effect_whose_mock_has_ended_never_happens(fake):
    with checked(Mailer) as node, mock.patch.object(sys.modules[__name__], "send", fake):
        node.call(b"a")

    assert SENT == []


def test_retries_and_shared_commands_are_not_replayed():
    fsm = SharedMachine(Mailer())
    with FreshNode() as fresh, fresh.serving(), ExitStack() as stack:
        node = fresh.start(fsm, Mailer)
        stack.callback(fresh.check)
        for _ in range(2):
            node.call(b"a", operation_id="once")
        Shared(node).counter("visits").add()

    assert SENT == [b"a"] * 4


def test_nothing_runs_again_without_the_variable(monkeypatch):
    monkeypatch.delenv("RAFT_TEST_REPLAY")

    use(Mailer)

    assert SENT == [b"z", b"a", b"m"]


def test_a_wrong_value_is_refused(monkeypatch):
    monkeypatch.setenv("RAFT_TEST_REPLAY", "maybe")

    with pytest.raises(InvalidConfigError, match="must be 1 or 0"):
        use(Blog)


def test_a_restore_that_calls_a_command_fails_as_it_would_on_a_node():
    class Paying(Bank):
        def restore(self, reader):
            super().restore(reader)
            self.pay(1)

    bank = checked(lambda _: Paying())
    with pytest.raises(NotDeterministicError, match="a method without @command"), bank as node:
        Bank.connect(node).pay(1)


class View:
    def __init__(self, posts, release=lambda: None):
        self.posts, self.release = posts, release

    def persist(self, sink):
        sink.write(gzip.compress(json.dumps(self.posts).encode(), mtime=random.getrandbits(30)))


class CopyingBlog(Blog):
    def snapshot(self):
        return View(dict(self.posts))

    def restore(self, reader):
        self.posts = json.loads(gzip.decompress(reader.read()))


class SharingBlog(CopyingBlog):
    def snapshot(self):
        return View(self.posts)


class LockingBlog(CopyingBlog):
    def apply(self, log):
        with self.lock:
            super().apply(log)

    def snapshot(self):
        self.lock.acquire()
        return View(self.posts, self.lock.release)


class SeekingBlog(Blog):
    def restore(self, reader):
        reader.seek(0)
        super().restore(reader)


@pytest.mark.filterwarnings("ignore:RAFT_TEST_REPLAY.*`count`")
@pytest.mark.parametrize("make", [CopyingBlog, LockingBlog])
def test_a_view_that_later_commands_cannot_change_passes(make):
    use(make)


def test_a_view_that_shares_the_state_fails():
    with pytest.raises(NotDeterministicError, match=r"command 1.*earlier snapshot.*`posts`"):
        use(SharingBlog)


def test_a_restore_that_seeks_fails_as_on_a_node():
    with pytest.raises(NotDeterministicError, match="not seekable"):
        use(SeekingBlog)


def test_a_watch_sees_the_tests_writes_and_passes_the_replay():
    @dataclass
    class Flags(StateMachine):
        names: list[str] = field(default_factory=list)

        @command
        def add(self, name: str) -> None:
            self.names.append(name)

        @query
        def count(self) -> int:
            return len(self.names)

    with checked(lambda _: Flags()) as node:
        watch = Flags.count.watch(node)
        for count in range(5):
            assert watch.get() == count
            Flags.connect(node).add("a")
