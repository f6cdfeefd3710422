"""Measures client latency during snapshots, backups, restarts and commits of a large dataclass."""
