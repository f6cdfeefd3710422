"""A node's log and snapshots on disk: the cache, the disk writer, compaction and corruption."""
