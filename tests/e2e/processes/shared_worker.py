"""A process that holds a lock, for `test_shared_processes.py`: ADDRESS TTL FILE.

It prints its token. After a line on standard input it writes the token to a file that refuses lower
ones, and prints whether that was refused and how the lock ended.
"""

import sys
from pathlib import Path

from raft.shared import LockLostError, Shared
from tests.faults.torture.parts import write_token

shared = Shared(sys.argv[1], timeout=30.0)
try:
    with shared.lock("job", ttl=float(sys.argv[2])) as lock:
        print(lock.token, flush=True)
        sys.stdin.readline()
        print("written" if write_token(Path(sys.argv[3]), lock.token) else "refused")
except LockLostError:
    print("lost")
