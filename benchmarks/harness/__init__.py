"""The parts that `make bench NAME=web`, `make bench NAME=pauses` and `make bench NAME=tasks` share.

The peers' interpreter imports these modules too, so they use only the standard library.
"""
