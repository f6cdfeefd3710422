"""Measure what a leader pays for many non-voters."""
