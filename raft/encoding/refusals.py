"""Why a server refuses its vote. The numbers are part of the wire protocol."""

from enum import IntEnum
from typing import NamedTuple

from raft.types import ServerID


class Cause(IntEnum):
    """The kind of a refusal, on which the candidate acts."""

    OTHER = 0  # also of a granted vote, of a Go server's refusal, and of an unknown number
    NOT_A_VOTER = 1
    CANDIDATE_LOST_DISK = 2  # the voter remembers another data directory of the candidate
    VOTER_LOST_DISK = 3  # the reverse, which the candidate finds out itself
    UNFIT_DISK = 4
    KNOWN_LEADER = 5
    PROMISE = 6  # the voter has promised a leader to elect nobody else
    OLDER_TERM = 7
    ALREADY_VOTED = 8
    LONGER_LOG = 9
    LONGER_LOG_WITHOUT_DATA = 10  # the voter's log ends with the first leader's no-op

    @classmethod
    def _missing_(cls, value: object) -> Cause:
        return cls.OTHER


class Refusal(NamedTuple):
    """A refused vote. `reason` is for people, and `leader` goes with `Cause.KNOWN_LEADER`."""

    reason: str = ""
    cause: Cause = Cause.OTHER
    leader: ServerID = ""


DISK_LOSS_REASON = "another data directory, or another history, than before"
