"""Answers an error as the web integrations do."""

from raft.contrib.http import Answer, answer_to
from raft.errors import RaftError
from raft.util.effects import CURRENT_REQUEST, RequestEffects


def first_answer_to(error: RaftError) -> Answer:
    """Return the answer for a request that has sent no other command."""
    with CURRENT_REQUEST.set(RequestEffects()):
        return answer_to(error)
