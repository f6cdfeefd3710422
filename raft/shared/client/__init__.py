"""The client side of `raft.shared`: node connections, argument validation and lease renewal."""
