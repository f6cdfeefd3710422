"""A cluster that runs named releases, and records which one applied each command."""

import json
from contextlib import contextmanager

from raft.futures import Future
from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.helpers import (
    WAIT_TIMEOUT,
    setting,
)


class Journal:
    """Stores each command with the code that has applied it."""

    def __init__(self, code):
        self.code, self.rows, self.snapshots, self.watches = code, [], 0, []

    def apply(self, log):
        if log.data == b"raise":
            raise KeyError(self.code)
        self.rows.append([log.data.decode(), self.code])
        for watch in self.watches:
            watch.respond(self.rows[-1])
        return self.rows[-1]

    def query(self, question):
        if question == b"watch":
            self.watches.append(Future())
            return self.watches[-1]
        return list(self.rows)

    def snapshot(self):
        self.snapshots += 1
        return json.dumps(self.rows).encode()

    def restore(self, reader):
        self.rows = json.loads(reader.read())


class Site:
    """A cluster, the ways to deploy to it, and the results that it has acknowledged."""

    def __init__(self, cluster, wrap):
        self.cluster, self.wrap, self.acknowledged = cluster, wrap, []

    def __iter__(self):
        return iter(list(self.cluster.members.values()))

    def deploy(self, member, name, kind=Journal, code=None):
        member.config.release = name
        member.make_fsm = lambda: self.wrap(kind(code or name))
        self.cluster.restart(member)

    def roll_out(self, name, members=None, **options):
        for member in members or self:
            self.deploy(member, name, **options)
            wait_for(member.node.is_ready)
            self.write(member)

    def crash(self, *members):
        for member in members:
            member.node._core.request_shutdown()
        for member in members:
            self.cluster.stop(member)

    def write(self, member=None):
        node = (member or self.cluster.running()[0]).node
        self.acknowledged.append(node.call(b"%d" % len(self.acknowledged), 3 * WAIT_TIMEOUT))
        return self.acknowledged[-1][1]

    def await_states(self, *states):
        wait_for(lambda: tuple(map(state_of, self.cluster.running())) == states, what=str(states))

    def check(self):
        for member in self.cluster.running():
            assert member.node.query(b"", WAIT_TIMEOUT) == self.acknowledged


def state_of(member):
    return member.node._core.release_report().state or None


def findings(member):
    return " ".join(member.node.explain())


@contextmanager
def running(count=3, name="a", wrap=ExactlyOnce, kind=Journal, **settings):
    configure = setting(release=name, **settings)
    with Cluster(count, make_fsm=lambda: wrap(kind("a")), configure=configure) as cluster:
        site = Site(cluster, wrap)
        site.await_states(*["active" if name else None] * count)
        site.write()
        if name:  # a test must not patch `snapshot` while the release's first one is due
            wait_for(lambda: all(member.snapshots.list() for member in site), what="the snapshots")
        yield site
        site.check()
        assert not any("result" in findings(member) for member in cluster.running())


def unwrapped(fsm):
    return fsm
