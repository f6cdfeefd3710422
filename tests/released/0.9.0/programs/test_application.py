"""docs/testing.md: with RAFT_APP, the application's client reaches a fresh node in each test."""
import os

from raft import RaftClient

os.environ["RAFT_APP"] = "test_application:Shop"
pytest_plugins = ["raft.contrib.pytest"]
cluster = RaftClient()


class Shop:
    sold = 0

    def apply(self, log):
        self.sold += int(log.data)
        return self.sold

    def snapshot(self):
        return b"%d" % self.sold

    def restore(self, reader):
        self.sold = int(reader.read())


def test_the_first_sale():
    assert cluster.call(b"1") == 1


def test_the_client_sees_earlier_sales(raft_node):
    raft_node.call(b"5")
    assert cluster.call(b"1") == 6
