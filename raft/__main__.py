"""Run the `raft` command-line tool as `python -m raft`."""

import sys

from raft.cli.main import main

sys.exit(main())
