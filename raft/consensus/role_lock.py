"""The role lock, which lets one thread at a time read and change a node's Raft state.

The main thread normally holds the lock, and releases it only while it waits for messages. Another
of the node's threads can then take the lock and handle its own message inline, as the main thread
would. This avoids two thread switches, which would take longer than the work itself (see
docs/architecture.md). `DiskWriter` has a second such lock, whose main thread is the disk thread.
"""

from raft.runtime import Runtime


class RoleLock:
    """The lock that guards the state of the current role, `Core` and `Membership`.

    Only the holder may read or change that state. Only the main thread ever waits for the lock;
    other threads either get it immediately or queue their message.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._lock = runtime.lock()
        self._lock.acquire()  # acquired on behalf of the main thread, which has not started yet
        self._wakeup = runtime.gate()  # the main thread waits on this signal
        # True while the main thread is idle, so other threads may take the lock.
        self._main_is_idle = False
        self.is_held_inline = False  # True while a thread other than the main thread holds the lock
        # True while another thread holds the lock and is blocked in a disk write, which may never
        # finish. Shutdown does not wait for that write, so the main thread may exit first. The
        # other thread must then change no more state (see `Core.write`).
        self.inline_write_in_progress = False

    def wake(self) -> None:
        """Wake the main thread. Safe to call from any thread, and from a signal handler."""
        self._wakeup.open()

    # ---- methods for the main thread ----

    def wait(self, seconds: float | None) -> None:
        """Block until `wake` is called or the timeout expires, without releasing the lock."""
        self._wakeup.wait(seconds)

    def release_and_wait(self, seconds: float | None) -> None:
        """Release the lock, and block until `wake` is called or the timeout expires."""
        self._main_is_idle = True
        self._lock.release()
        self._wakeup.wait(seconds)
        self._main_is_idle = False

    def try_reacquire(self) -> bool:
        """Try to reacquire the lock after `release_and_wait`.

        Return False if another thread holds the lock to handle a message. That thread wakes the
        main thread when it releases the lock.
        """
        return self._lock.acquire(False)

    # ---- methods for threads that handle a message inline ----

    def try_acquire(self) -> bool:
        """Acquire the lock without blocking if the main thread is idle. Return True on success."""
        if self._main_is_idle and self._lock.acquire(False):
            self.is_held_inline = True
            return True
        return False

    def release(self) -> None:
        """Release the lock that `try_acquire` took, after handling a message on this thread."""
        self.is_held_inline = False
        self._lock.release()
        # If the main thread has woken up, it may be waiting to reacquire the lock.
        if not self._main_is_idle:
            self._wakeup.open()
