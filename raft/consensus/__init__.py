"""Raft itself: the three roles, the RPC receivers, replication, membership, reads and storage.

Begin with `core.py`, and then read `role.py` and its three subclasses.
"""
