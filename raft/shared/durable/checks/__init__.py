"""The checks: find the code that a replay would not repeat faithfully."""
