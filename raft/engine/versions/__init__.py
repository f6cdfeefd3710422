"""Activates features and SQL migrations once enough servers support them."""
