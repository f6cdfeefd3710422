"""Applies the rules of `admission.py` to a watched query.

Each poll also asks what the active release declares. So nothing here blocks, and a result is always
judged by the release that has computed it.
"""

from functools import lru_cache
from typing import Any

from raft.encoding.results import decode_answer
from raft.errors import RaftError
from raft.state.admission import Admission
from raft.state.methods import Operation
from raft.state.other_release import GapError, OtherRelease
from raft.status.machine_status import DESCRIBE
from raft.watching.poller import Result
from raft.watching.watch import Adapter


class QueryAdapter(Adapter):
    """Fits one call of a `@query` to the active release."""

    about_release = DESCRIBE

    def __init__(self, admission: Admission, operation: Operation, question: bytes) -> None:
        super().__init__(question)
        self._admission, self._operation = admission, operation

    def fit(self, release: bytes) -> bytes | RaftError:
        other = _other_release(self._admission, release)
        if other is None or not other.may_be_older:
            return self.question
        try:
            return other.fit(self._operation, self.question, may_shorten=True)
        except GapError as gap:
            refusal = self._admission.refusal(self._operation, gap)
            if other.seems_newer:
                raise refusal from gap
            return refusal

    def declarations(self, release: bytes) -> object:
        return decode_answer(release)["description"]

    def decode(self, result: Result) -> Any:
        tree, other = super().decode(result), _other_release(self._admission, result.release)
        if other is None:
            return self._operation.read_result(tree)
        value, surprises = self._operation.inspect_result(tree)
        self._admission.check_surprises(self._operation, other, surprises)
        return value


@lru_cache(maxsize=8)
def _other_release(admission: Admission, answer: bytes) -> OtherRelease | None:
    """Return the release in an answer to `DESCRIBE`, or None if it declares the same or nothing."""
    match decode_answer(answer):
        case {"description": str(description)} if description != admission.description:
            return OtherRelease(admission.schema, admission.description, description)
    return None
