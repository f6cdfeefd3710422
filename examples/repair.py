"""The recovery script of docs/backup.md. Run it with the service's directory and variables."""

import argparse
import sys

import raft

parser = argparse.ArgumentParser()
parser.add_argument("peers", nargs="?", help="a peers.json; by default, this server alone")
parser.add_argument("--dry-run", action="store_true", help="only print the last term and index")
parser.add_argument("--bootstrap", action="store_true", help="begin an empty cluster")
options = parser.parse_args()
peers = raft.read_config_json(options.peers) if options.peers else None

with raft.open_stores() as server:
    name = server.config.local_id
    members = peers or raft.Configuration([raft.Server(name, server.address)])
    stores = server.logs, server.stable, server.snapshots
    if options.dry_run:
        index = server.logs.last_index()
        # The snapshot of an uncommitted restore counts only if it has replaced the log.
        usable = [each for each in server.snapshots.list() if not (index and each.unsettled)]
        ends = [(each.term, each.index) for each in usable]
        if index:
            ends.append((server.logs.get_log(index).term, index))
        if not ends:
            sys.exit(f"{name} has no data")
        term, index = max(ends)
        print(f"{name} has everything up to entry {index} of term {term}.")
    elif options.bootstrap:
        raft.bootstrap_cluster(server.config, *stores, members)
    else:
        raft.recover_cluster(server.config, server.fsm, *stores, members)
