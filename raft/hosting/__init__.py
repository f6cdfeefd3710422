"""The entry points that run or repair this host's node: `raft serve`, `embed` and `open_stores`.

They put the parts of `service/` together, and only the command and `raft` itself import them.
"""
