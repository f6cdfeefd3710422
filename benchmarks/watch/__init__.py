"""Measure the delay of a watch, and what watchers cost: `python -m benchmarks.watch`."""
