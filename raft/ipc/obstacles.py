"""Classifies why a client has reached no node. That decides its advice, and `is_ready`."""

import ssl
from enum import IntEnum

from raft.errors import ProtocolError, RaftError, UnsupportedProtocolError, WrongServerError


class Obstacle(IntEnum):
    """Of several addresses, the one with the highest value explains the most."""

    UNKNOWN = 0
    NOT_RUNNING = 1
    NO_PERMISSION = 2
    # With the remaining ones, something runs at the address.
    FAILED_HANDSHAKE = 3
    REFUSAL = 4  # the node has too many clients or another version, and the error has the advice


class DialError(RaftError):
    """An error that has no single cause from which `classify` could tell the obstacle."""

    def __init__(self, message: str, obstacle: Obstacle = Obstacle.UNKNOWN) -> None:
        super().__init__(message)
        self.obstacle = obstacle


def classify(error: BaseException | None) -> Obstacle:
    """Return the obstacle that an error, or one of its causes, shows."""
    match error:
        case None:
            return Obstacle.UNKNOWN
        case DialError():
            return error.obstacle
        case UnsupportedProtocolError():
            return Obstacle.REFUSAL
        case ProtocolError() | WrongServerError() | ssl.SSLError():
            return Obstacle.FAILED_HANDSHAKE
        case PermissionError():
            return Obstacle.NO_PERMISSION
        case ConnectionRefusedError() | FileNotFoundError():
            return Obstacle.NOT_RUNNING
    return classify(error.__cause__)
