"""Entry point of `python -m raft.testing.simulation`. The command is in `campaign`."""

import sys

from raft.testing.simulation.campaign import main

if __name__ == "__main__":
    sys.exit(main())
