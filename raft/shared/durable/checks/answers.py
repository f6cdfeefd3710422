"""Detects loops that read the same answer again, as if `wait_for` waited for a new one."""

from collections import Counter
from collections.abc import Hashable, Mapping
from types import CodeType, FrameType

from raft.shared.durable.replay import frames


def reread_advice(name: str) -> str:
    """Return the text that tells the user what to write instead of `wait_for` in a loop."""
    return (
        f"wait_for({name!r}) returns its first answer each time, so this loop does not wait for"
        f" another. Write receive({name!r}), and send each value with run.send({name!r}, ...). If"
        " one answer is meant, read it before the loop"
    )


class AnswerReads:
    """The places at which one execution of a function has read each answer."""

    def __init__(self) -> None:
        self._counts: Counter[Hashable] = Counter()
        self._fixed_reads: set[tuple[FrameType, int, str]] = set()

    def is_repeated(self, name: str) -> bool:
        """Note that the caller has read an answer. Return True if this is its second time."""
        self._counts[place := (name, frames.call_site())] += 1
        return self._counts[place] == 2

    def is_endless(
        self, fixed_loops: Mapping[tuple[CodeType, int], bool], name: str, answer: object
    ) -> bool:
        """Return True if the caller has gone round a loop whose exits depend only on the answer."""
        frame = next(frames.user_frames(), None)
        if frame is None or (frame.f_code, frame.f_lineno) not in fixed_loops:
            return False
        if isinstance(answer, (list, dict, set)) and not fixed_loops[frame.f_code, frame.f_lineno]:
            return False
        has_gone_round = (place := (frame, frame.f_lineno, name)) in self._fixed_reads
        self._fixed_reads.add(place)
        return has_gone_round and not frames.may_catch()
