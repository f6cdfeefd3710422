"""The protocol by which other processes use a node, shared by `RaftClient` and `Endpoint`."""
