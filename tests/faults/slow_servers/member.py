"""A state machine whose `restore` stalls its process. As a program, it recovers this host."""

import ctypes
import json
import os

import raft


class Rows:
    """A list of strings. A command appends one, and returns the release that applied it."""

    def __init__(self):
        self.rows = []

    def apply(self, log):
        self.rows.append(log.data.decode())
        return os.environ.get("RAFT_RELEASE", "")

    def query(self, question):
        return list(self.rows)

    def snapshot(self):
        return json.dumps(self.rows).encode()

    def restore(self, reader):
        self.rows = json.load(reader)
        if self.rows:
            # This holds the GIL like a large `json.load`, but needs no memory or processor time.
            ctypes.PyDLL(None).usleep(int(1e6 * float(os.environ.get("STALL_SECONDS", "0"))))


def recover():
    """Recover the cluster from this host's data, or bootstrap the host if it has none."""
    members = raft.read_config_json("peers.json")
    with raft.open_stores(Rows()) as server:
        stores = server.logs, server.stable, server.snapshots
        if raft.has_existing_state(*stores):
            raft.recover_cluster(server.config, server.fsm, *stores, members)
        else:
            raft.bootstrap_cluster(server.config, *stores, members)


if __name__ == "__main__":
    recover()
