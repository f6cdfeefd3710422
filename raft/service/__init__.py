"""The parts of a service: its variables, its HTTP ports, and checks of folders and peers.

They lie below `raft.shared`, which uses them. `hosting/` puts them together.
"""
