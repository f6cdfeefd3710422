"""The parts that `make bench-web`, `make bench-pauses` and `make bench-tasks` share.

The peers' interpreter imports these modules too, so they use only the standard library.
"""
