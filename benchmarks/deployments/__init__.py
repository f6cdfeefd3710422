"""What web clients notice of rolling deployments with RAFT_RELEASE."""
