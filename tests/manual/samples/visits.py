"""Change a shared dict under a lock. The tests and `.ci/release` run this."""

from raft.shared import Shared

shared = Shared()
with shared.lock("report"):  # held by one process at a time, on all hosts
    visits = shared.dict("pages").change("visits", lambda old: (old or 0) + 1)
    print("visits:", visits)
