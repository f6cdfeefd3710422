"""Who decides for a node: one thread at a time, and mostly the main thread.

The role loops and all that they own belong to the thread that has the *turn*. The main thread has
it, and lends it out while it waits for news. Then a thread of the node that brings news may take
the turn, and handle them itself as the main thread would. Such a thread is a *guest*. To wake the
main thread, and to be woken by it, would take longer than the work (docs/architecture.md).
"""

from __future__ import annotations

from raft.runtime import Runtime


class Turn:
    """The right to decide. A guest gets it at once, or not at all; only the main thread waits.

    Law: what a role, `Core` or `Membership` holds is read and changed by who has the turn, and by
    nobody else.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._lock = runtime.lock()  # held by who has the turn
        self._lock.acquire()  # the main thread's from the beginning, before there is one
        self._news = runtime.gate()  # the main thread waits here
        self._is_lent = False  # the main thread waits for news, so a guest may come
        self.has_guest = False  # who has the turn is not the main thread
        # The guest waits for the disk, perhaps for ever. Shutdown may end the main thread first.
        # The guest then changes nothing more (`Core.write`).
        self.guest_writes = False

    def wake(self) -> None:
        """Tell the main thread that there are news; any thread, a signal handler's included."""
        self._news.open()

    # ---- main thread ----

    def wait(self, seconds: float | None) -> None:
        """Wait for news, and keep the turn."""
        self._news.wait(seconds)

    def lend(self, seconds: float | None) -> None:
        """Wait for news, and let guests decide meanwhile."""
        self._is_lent = True
        self._lock.release()
        self._news.wait(seconds)
        self._is_lent = False

    def take_back(self) -> bool:
        """Take the turn after `lend`. False if a guest has it, who wakes us when it is done."""
        return self._lock.acquire(False)

    # ---- guests ----

    def take(self) -> bool:
        """Take the turn if the main thread waits and nobody else has it."""
        if self._is_lent and self._lock.acquire(False):
            self.has_guest = True
            return True
        return False

    def give_back(self) -> None:
        """End a guest's turn."""
        self.has_guest = False
        self._lock.release()
        if not self._is_lent:  # the main thread wants it: it may have looked while we had it
            self._news.open()
