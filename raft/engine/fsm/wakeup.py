"""Wakes the FSM thread, and tells it whether anything but entries is waiting."""

from raft.runtime import Gate


class Wakeup:
    """The gate at which the FSM thread sleeps. `open` suffices for new entries.

    All other work is a *request*. Its sender records it, and then calls `announce`. The FSM thread
    clears `has_request` before it looks for requests, so it cannot miss one. The flag also outlasts
    a wait in the middle of a batch, which closes the gate again.
    """

    def __init__(self, gate: Gate) -> None:
        self.open, self.wait = gate.open, gate.wait
        self.has_request = False

    def announce(self) -> None:
        """Make the FSM thread look for requests. Safe on any thread, and in a signal handler."""
        self.has_request = True
        self.open()
