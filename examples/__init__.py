"""Example programs for the library. The test suite runs all of them."""
