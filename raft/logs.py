"""Non-blocking logging: records go through a queue to a background thread.

Handlers, filters and formatters are user code, and a handler can block forever, for example on a
full pipe. A node's threads therefore never run them. The calling thread only checks the level and
puts the record's fields on a bounded queue. One writer thread per process builds the record, with
the caller's timestamp and thread name, and passes it to the logger. Only `flush` and the exit hook
wait for the writer, and both have a timeout.

When the queue is full, new records are dropped. Their number is logged once the queue is half empty
again. A record is also lost if its handler or filter raises.
"""

import atexit
import logging
import os
import sys
import traceback
from typing import Any, NamedTuple

from raft.runtime import THREADS, Event, LazyThread, SimpleQueue, can_run_signal_handlers

_MAX_QUEUED_RECORDS = 4096  # Log records are dropped while this many are waiting to be written.
_EXIT_FLUSH_TIMEOUT = 2.0  # seconds to wait for queued records when the interpreter exits

# As for `exc_info` in the standard library, True means the exception that is being handled.
type ErrorInfo = bool | BaseException | None
type _ExcInfoTuple = Any  # the tuple that `sys.exc_info` returns, or None


class _QueuedRecord(NamedTuple):
    """The fields of a log record, captured on the calling thread."""

    logger: logging.Logger
    level: int
    message: str
    args: tuple[object, ...]
    error: _ExcInfoTuple
    path: str
    line: int
    function: str
    created_ns: int
    thread_name: str
    thread_id: int | None


class Logger:
    """A wrapper around `logging.Logger` that queues records, and neither blocks nor raises."""

    __slots__ = ("_target",)

    def __init__(self, target: logging.Logger) -> None:
        self._target = target

    def prefix(self) -> str:
        """Return the text to prepend to each message. Subclasses can override this."""
        return ""

    def debug(self, message: str, *args: object, exc_info: ErrorInfo = None) -> None:
        self._put(logging.DEBUG, message, args, exc_info)

    def info(self, message: str, *args: object, exc_info: ErrorInfo = None) -> None:
        self._put(logging.INFO, message, args, exc_info)

    def warning(self, message: str, *args: object, exc_info: ErrorInfo = None) -> None:
        self._put(logging.WARNING, message, args, exc_info)

    def error(self, message: str, *args: object, exc_info: ErrorInfo = None) -> None:
        self._put(logging.ERROR, message, args, exc_info)

    def exception(self, message: str, *args: object) -> None:
        self._put(logging.ERROR, message, args, True)

    def critical(self, message: str, *args: object, exc_info: ErrorInfo = None) -> None:
        self._put(logging.CRITICAL, message, args, exc_info)

    def log(self, level: int, message: str, *args: object, exc_info: ErrorInfo = None) -> None:
        self._put(level, message, args, exc_info)

    def _put(self, level: int, message: str, args: tuple[object, ...], error: ErrorInfo) -> None:
        try:
            target = self._target
            if not _is_enabled(target, level):
                return
            if isinstance(error, BaseException):
                exc_info: _ExcInfoTuple = (type(error), error, error.__traceback__)
            else:
                exc_info = sys.exc_info() if error else None
            method = sys._getframe(1)
            frame = method.f_back or method
            code = frame.f_code
            thread: Any = THREADS.current()
            _put(
                _QueuedRecord(
                    target,
                    level,
                    self.prefix() + message,
                    args,
                    exc_info,
                    code.co_filename,
                    frame.f_lineno,
                    code.co_name,
                    THREADS.wall_time_ns(),
                    thread.name,
                    thread.ident,
                )
            )
        # A failure to log, such as a `MemoryError`, must not interrupt the caller's work.
        except Exception:
            if can_run_signal_handlers(THREADS):
                # The exception may come from a signal handler, such as one that enforces a time
                # limit.
                raise
            _writer().dropped += 1


def get_logger(name: str) -> Logger:
    """Return the non-blocking logger for the module `name`."""
    return Logger(logging.getLogger(name))


def flush(timeout: float) -> bool:
    """Wait up to `timeout` seconds until all records logged so far have been written.

    Return False if the wait timed out. Call this before you read the log output, for example in a
    test.
    """
    return _writer().flush(timeout)


def stop_writer() -> None:
    """Write the queued records and end the writer thread. The next record starts another one."""
    if (writer := _writers.pop(os.getpid(), None)) is not None:
        writer.close()


def write_directly(is_direct: bool = True) -> None:
    """Write each log record synchronously, on the calling thread.

    This is meant for single-threaded programs, because a slow handler can then block the node.
    Exceptions from handlers still do not reach the caller. Pass False to use the background thread
    again.
    """
    global _writes_synchronously
    _writes_synchronously = is_direct


def _is_enabled(logger: logging.Logger, level: int) -> bool:
    """Return the same result as `logger.isEnabledFor(level)`, without taking a lock.

    `isEnabledFor` sometimes takes the logging module's lock, which `logging.config` holds while it
    waits for handlers.
    """
    if logger.disabled or logger.manager.disable >= level:
        return False
    return level >= logger.getEffectiveLevel()


class Writer:
    """The background thread that passes queued log records to their handlers.

    The thread starts with the first record, and a forked child gets its own writer. The methods
    take no lock, so a signal handler can call them without risking a deadlock.
    """

    def __init__(self) -> None:
        self.dropped = 0  # approximate, because increments from two threads can race
        self._queue: SimpleQueue[_QueuedRecord | Event | None] = SimpleQueue()
        self._thread = LazyThread("raftlog-writer", self._run)
        self._is_closed = False

    def put(self, item: _QueuedRecord) -> None:
        """Queue a record for the writer thread, or drop it if the queue is full."""
        if self._is_closed or self._queue.qsize() >= _MAX_QUEUED_RECORDS:
            self.dropped += 1
        else:
            self._queue.put(item)
            self._start()

    def flush(self, timeout: float) -> bool:
        """See `raft.logs.flush`."""
        thread = self._thread.thread()
        if thread is THREADS.current():
            return False
        if thread is None and not self._queue.qsize():
            return True
        written = THREADS.event()
        self._queue.put(written)
        self._start()
        return written.wait(timeout)

    def close(self) -> None:
        """Write the remaining records, with a timeout, and drop any that are logged later.

        Called at exit, because a daemon thread that is still writing when the interpreter shuts
        down can abort the process.
        """
        self._is_closed = True
        self._queue.put(None)
        # If the writer thread could not be started, write the remaining records on this thread.
        self._thread.run()
        thread = self._thread.thread()
        if thread is not None and thread is not THREADS.current():
            thread.join(_EXIT_FLUSH_TIMEOUT)

    def _start(self) -> None:
        try:
            self._thread.start()
        except RuntimeError:
            pass  # The system is out of threads. The next record tries to start the writer again.

    def _run(self) -> None:
        """Write queued records and signal waiting `flush` calls until the writer is closed."""
        queue = self._queue
        while (item := queue.get()) is not None:
            if isinstance(item, _QueuedRecord):
                _write(item)
                if self.dropped and queue.qsize() <= _MAX_QUEUED_RECORDS // 2:
                    dropped, self.dropped = self.dropped, 0
                    _write(
                        item._replace(
                            level=logging.WARNING,
                            message="log handlers are too slow, records were dropped count=%d",
                            args=(dropped,),
                            error=None,
                        )
                    )
            else:
                item.set()


# Writers are keyed by process id, so that a forked child does not write its parent's queued
# records.
_writers: dict[int, Writer] = {}
_writes_synchronously = False


def _writer() -> Writer:
    """Return this process's writer, creating it on first use. Thread-safe."""
    pid = os.getpid()
    return _writers.get(pid) or _writers.setdefault(pid, Writer())


def _put(item: _QueuedRecord) -> None:
    if _writes_synchronously:
        _write(item)
    else:
        _writer().put(item)


def _write(item: _QueuedRecord) -> None:
    """Build the log record and pass it to the logger. This runs user code, and never raises."""
    try:
        logger = item.logger
        record = logger.makeRecord(
            logger.name,
            item.level,
            item.path,
            item.line,
            item.message,
            item.args,
            item.error,
            item.function,
        )
        delay = record.created - item.created_ns / 1e9
        record.created -= delay
        record.msecs = float(item.created_ns // 10**6 % 1000)
        record.relativeCreated -= delay * 1e3
        if logging.logThreads:
            record.thread, record.threadName = item.thread_id, item.thread_name
        logger.handle(record)
    # A failing handler loses only this record, and must not stop the writer.
    except BaseException:  # noqa: BLE001
        _print_handler_error()


def _print_handler_error() -> None:
    """Print the current exception to stderr, as `logging.Handler.handleError` does."""
    try:
        if logging.raiseExceptions:
            traceback.print_exc()
    except BaseException:  # noqa: BLE001 - there is nowhere left to report the failure
        pass


atexit.register(lambda: _writer().close())
