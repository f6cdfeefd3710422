"""Lock holder process for `test_shared_processes.py`. Arguments: ADDRESS TTL FILE.

The process acquires a lock and prints its fencing token. After reading a line from stdin, it writes
the token to a file that rejects lower tokens. It then prints whether the write was rejected, and
how the lock ended.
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
