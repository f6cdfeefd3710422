"""Helpers for files, the operating system and lock-free waiting, with no rule of Raft in them."""
