"""`make bench-deployments`: what web clients notice of rolling deployments with RAFT_RELEASE."""
