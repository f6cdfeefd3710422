"""Random logs of many senders' sessions. It uses only names that 0.8.0 has, which can so run it."""

import hashlib
import io
import random

from raft.sessions import ExactlyOnce, Operation, Refused, encode_limits, encode_open_session
from raft.types import Log, LogType


class _Counter:
    count = 0

    def apply(self, log):
        self.count += 1
        return self.count

    def snapshot(self):
        return b"%d" % self.count

    def restore(self, reader):
        self.count = int(reader.read())


def _snapshot(fsm):
    sink = io.BytesIO()
    fsm.snapshot().persist(sink)
    return sink.getvalue()


def hash_decisions(seed, clock_entry):
    """Hash the results and snapshots of a log with evictions, mixed lifetimes and restarts."""
    chance, digest = random.Random(seed), hashlib.sha256()
    fsm, sessions, now = ExactlyOnce(_Counter(), lifetime=100), ["n1/0-0"], 10**18
    pause_weight, open_share = chance.choice([0.02, 1, 5]), chance.choice([0.1, 0.6])
    for index in range(1, 800):
        now += chance.choices([0, 1, 50, -70, 4000], [9, 9, *[pause_weight] * 3])[0] * 10**9
        if (kind := chance.random()) < 0.1:
            data, extensions = clock_entry
        elif kind < 0.1 + open_share:
            sender = chance.choice(["n1", "n1", "n10", "a/b-c"])
            extensions = encode_open_session(sender, b"same", chance.choice([5, 70, 300]))
            extensions = extensions[:-12] if chance.random() < 0.1 else extensions  # no lifetime
            data = encode_limits(chance.choice([1, 3, 8]), 0) if seed % 2 else b""
        else:
            session = chance.choice(sessions[-chance.choice([3, 100]) :])
            number, key = chance.randrange(6), chance.choice(["", "", "a", "b", f"{index}"])
            data = chance.choice([b"x", b"x", b"y"])
            extensions = Operation(session, number, chance.randrange(2), key).encode()
        result = fsm.apply(Log(index, 1, LogType.COMMAND, data, extensions, now))
        if isinstance(result, str) and extensions != clock_entry[1]:
            sessions.append(result)
        digest.update(repr(tuple(result) if isinstance(result, Refused) else result).encode())
        if chance.random() < 0.02:
            digest.update(state := _snapshot(fsm))
            if chance.random() < 0.5:
                fsm = chance.choice([fsm, ExactlyOnce(_Counter(), lifetime=100)])
                fsm.restore(io.BytesIO(state))
    return digest.hexdigest()
