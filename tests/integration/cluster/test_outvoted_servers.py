"""Test what an outvoted server keeps, refuses and still serves, with real files."""

from contextlib import closing
from functools import partial

import pytest

from raft import (
    CantRecoverError,
    Configuration,
    ExactlyOnce,
    NotAppliedError,
    Server,
    StoreError,
    recover_cluster,
)
from raft.backup import save_backup
from raft.engine.releases.refreshes import Refreshes
from raft.shared import Shared, SharedMachine
from raft.snapshots import FileSnapshotStore
from raft.testing.cluster import Cluster, wait_for
from raftsqlite import SQLiteFSM, reading
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class Shop(Cluster):
    """Three servers that store the price which each reads from its own table."""

    def __init__(self, folder, wrap=ExactlyOnce):
        super().__init__(0, bootstrap=False)
        self.folder, self._wrap = folder, wrap
        self.prices = {"n1": 100, "n2": 100, "n3": 1}
        for name in self.prices:
            snapshots = FileSnapshotStore(folder / name)
            self.add(snapshots=snapshots, make_fsm=partial(self.machine, name))
        self.bootstrap()
        self.followers()

    def machine(self, name):
        def buy(db, _):
            return db.execute(
                "insert into sales values (?) returning *", [self.prices[name]]
            ).fetchone()

        return self._wrap(
            SQLiteFSM(self.folder / name, buy, migrations=["create table sales (cents)"])
        )

    def outvote(self):
        assert self["n1"].node.call(b"buy", WAIT_TIMEOUT) == (100,)
        wait_for(
            lambda: "outvoted-" in self["n3"].node.stats().get("kept_states", ""), WAIT_TIMEOUT
        )

    def sales(self, name):
        self[name].node.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        with reading(self.folder / name) as db:
            return [cents for (cents,) in db.execute("select cents from sales")]

    def recover(self, name):
        member = self[name]
        self.stop(member)
        members = Configuration([Server(member.id, member.address)])
        stores = member.logs, member.stable, member.snapshots
        recover_cluster(member.config, self.machine(name), *stores, members)


def test_an_outvoted_server_refuses_local_reads_until_its_restart(tmp_path):
    with Shop(tmp_path) as shop:
        shop.outvote()
        node = shop["n3"].node
        assert list(node.call(b"buy", WAIT_TIMEOUT)) == [100]
        with pytest.raises(StoreError, match="stands by"), reading(tmp_path / "n3"):
            pass
        with pytest.raises(NotAppliedError, match="differs from that of a majority"):
            save_backup(node, tmp_path / "backup.raft")

        shop.prices["n3"] = 100
        shop.restart(shop["n3"])

        # It is ready before the majority's snapshot has arrived, because it relays calls.
        wait_for(lambda: shop["n3"].node._core.fsm.standby() is None, WAIT_TIMEOUT)
        assert shop.sales("n3") == [100, 100]


def test_a_recovery_uses_the_state_of_the_majority(tmp_path):
    with Shop(tmp_path) as shop:
        shop.outvote()
        core = shop["n3"].node._core
        verdict = core.features.release.outvoted_at
        wait_for(lambda: core.state.published().last_snapshot.index > verdict, WAIT_TIMEOUT)
        shop.stop(shop["n1"])
        shop.stop(shop["n2"])

        shop.recover("n3")

        shop.restart(shop["n3"])
        shop.leader()
        assert shop.sales("n3") == [100]


def test_a_recovery_refuses_an_outvoted_state(tmp_path, monkeypatch):
    monkeypatch.setattr(Refreshes, "on_tick", lambda *_: None)
    with Shop(tmp_path) as shop:
        shop.outvote()
        with pytest.raises(CantRecoverError, match=r"outvoted-\d+\.raft"):
            shop.recover("n3")


def test_the_shared_parts_work_on_an_outvoted_server(tmp_path):
    with Shop(tmp_path, SharedMachine) as shop:
        with closing(Shared(shop["n3"].node)) as shared, shared.lock("till"):
            shop.outvote()
            shared.dict("stock").set("tea", 3)
            assert shared.dict("stock").get("tea") == 3
        with closing(Shared(shop["n1"].node)) as shared, shared.lock("till"):
            assert shared.dict("stock").get("tea") == 3
