"""The event loops of the three Raft roles: follower, candidate and leader.

The `leadership` package holds the components that a leader creates for its term.
"""
