"""The parts that `make bench-web` and `make bench-tasks` share.

The peers' interpreter imports these modules too, so they use only the standard library.
"""
