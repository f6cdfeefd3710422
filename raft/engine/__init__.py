"""The features that a node adds to `raft.consensus`. Each subpackage is one mechanism."""
