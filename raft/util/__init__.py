"""File helpers and lock-free waiting. Nothing here knows about Raft."""
