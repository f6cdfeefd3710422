"""What clients notice of snapshots, backups, restarts and commits, with a large dataclass."""
