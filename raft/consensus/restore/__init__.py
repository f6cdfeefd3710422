"""User restore (`Raft.restore`): replaces the state of the whole cluster with a snapshot."""
