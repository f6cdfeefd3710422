"""A Django application whose writes reach the cluster through an outbox."""
