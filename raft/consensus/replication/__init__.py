"""Leader-side replication: sending entries, snapshots and heartbeats, and computing commits."""
