"""The receiver implementations of the Raft RPCs (Figure 2 of the Raft paper)."""
