"""The processor time of each feature, beside a baseline without replication."""
