"""State machines that add numbers, so that a duplicate command shows in the total."""

import pickle

from raft.types import LogType


class Adder:
    """Adds numbers up; a word is a ValueError."""

    def __init__(self):
        self.total = 0

    def apply(self, log):
        self.total += int(log.data)
        return self.total

    def snapshot(self):
        return View(self.total)

    def restore(self, reader):
        self.total = pickle.load(reader)


class BatchingAdder(Adder):
    def __init__(self):
        super().__init__()
        self.batches = []

    def apply_batch(self, logs):
        self.batches.append([log.index for log in logs])
        return [self._answer(log) for log in logs]

    def _answer(self, log):
        if log.type is not LogType.COMMAND:
            return None
        try:
            return self.apply(log)
        except ValueError as error:
            return error


class View:
    def __init__(self, total):
        self.total = total
        self.released = False

    def persist(self, sink):
        sink.write(pickle.dumps(self.total))

    def release(self):
        self.released = True
