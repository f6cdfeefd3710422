"""Test that a thread which a command starts is no part of that command."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass

import pytest

from raft.state import StateMachine, command
from tests.unit.state.versions import Node


@dataclass
class Counter(StateMachine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @command
    def add_on_a_thread(self, copies_context: bool) -> None:
        with ThreadPoolExecutor(1) as pool:
            call = (copy_context().run, self.add) if copies_context else (self.add,)
            pool.submit(*call).result()


@pytest.mark.parametrize("imitates_free_threading", [False, True])
def test_a_thread_of_a_command_cannot_call_a_command(monkeypatch, imitates_free_threading):
    if imitates_free_threading:
        monkeypatch.setattr("raft.state.machine._THREADS_INHERIT_CONTEXT", True)
    node = Node(Counter())

    with pytest.raises(TypeError, match="would not be replicated"):
        Counter.connect(node).add_on_a_thread(imitates_free_threading)

    assert node.machine.count == 0
