"""Cluster membership: the latest and the committed configuration, and changes to them."""
