"""Watches in the calling process. `engine/fsm/watches.py` has the side of the node."""
