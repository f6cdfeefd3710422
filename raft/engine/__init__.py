"""What this library adds to `raft.consensus` inside a node. Each subpackage is one mechanism."""
