"""Durable functions: definition, steps, workers and run handles."""
