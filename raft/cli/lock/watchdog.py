"""A process that kills the command of `raft lock` if `raft lock` itself is killed or paused.

It runs as a script, and imports almost nothing so that it starts quickly. It reads these lines from
its standard input:

    group ID       the process group to kill
    deadline TIME  when to kill it, on the clock of `THREADS.elapsed`; a later line replaces it

It also kills the group at the end of its input. `raft lock` kills the watchdog when it is done.
"""

import os
import select
import signal
import time

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_MAX_WAIT = 1.0  # seconds; `select` does not count the time for which the machine is suspended


def _watch() -> None:
    # A service manager sends these to every process. The command still needs its watchdog then.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)
    os.write(1, b"\n")  # ready
    group, deadline, unparsed = 0, float("inf"), b""
    while True:
        left = deadline - time.clock_gettime(_CLOCK) if group else _MAX_WAIT
        if select.select([0], [], [], max(0.0, min(left, _MAX_WAIT)))[0]:
            if not (data := os.read(0, 4096)):
                break
            *lines, unparsed = (unparsed + data).split(b"\n")
            for kind, value in map(bytes.split, lines):
                if kind == b"group":
                    group = int(value)
                else:
                    deadline = float(value)
        elif left <= 0.0:
            break
    if group:
        os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    _watch()
