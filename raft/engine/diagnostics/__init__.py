"""Statistics, gauges, and the findings of `Raft.explain`."""
