"""A node's Raft log: the in-memory cache, the disk writer and corruption tracking."""
