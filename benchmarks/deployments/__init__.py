"""Measure how rolling deployments with RAFT_RELEASE affect web clients."""
