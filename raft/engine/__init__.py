"""The Raft engine. `core` holds a node's components; each subpackage implements one area."""
