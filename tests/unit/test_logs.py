"""Test the content of log records, and that logging never blocks the caller."""

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from raft import logs

SOON = 5.0


class Written(logging.Handler):
    """Keeps records, once it is let; `fault` is raised instead."""

    def __init__(self) -> None:
        super().__init__()
        self.entered = threading.Event()
        self.go_on = threading.Event()
        self.go_on.set()
        self.fault: BaseException | None = None
        self.records: list[logging.LogRecord] = []

    def handle(self, record: logging.LogRecord) -> bool:
        self.entered.set()
        self.go_on.wait(2 * SOON)
        if self.fault is not None:
            raise self.fault
        self.records.append(record)
        return True

    def messages(self) -> list[str]:
        assert logs.flush(SOON)
        return [record.getMessage() for record in self.records]


@pytest.fixture
def handler() -> Iterator[Written]:
    handler, target = Written(), logging.getLogger("raft.tried")
    target.addHandler(handler)
    target.propagate = False
    target.setLevel(logging.INFO)
    yield handler
    handler.go_on.set()
    logs.flush(SOON)
    target.removeHandler(handler)


log = logs.get_logger("raft.tried")


def test_a_record_has_the_caller_s_time_thread_and_place(handler):
    handler.go_on.clear()
    before = time.time()
    speaker = threading.Thread(target=lambda: log.warning("x=%d", 1), name="speaker")
    speaker.start()
    speaker.join()
    after = time.time()
    handler.go_on.set()

    assert handler.messages() == ["x=1"]
    (record,) = handler.records
    assert before <= record.created <= after
    assert (record.threadName, record.thread) == ("speaker", speaker.ident)
    assert (record.filename, record.funcName) == ("test_logs.py", "<lambda>")
    assert record.levelno == logging.WARNING


def test_the_exception_that_is_handled_goes_along(handler):
    try:
        raise KeyError("gone")
    except KeyError as error:
        log.exception("failed")
        log.error("failed", exc_info=error)

    handler.messages()
    assert [r.exc_info[0] for r in handler.records] == [KeyError, KeyError]


def test_a_record_below_the_log_level_is_not_queued(handler):
    handler.go_on.clear()
    log.warning("the first holds up the rest")
    log.debug("x=%s", object())

    assert logs._writer()._queue.qsize() <= 1


@pytest.mark.parametrize("silence", [lambda t: setattr(t, "disabled", True), None])
def test_a_disabled_logger_says_nothing(handler, silence):
    target = logging.getLogger("raft.tried")
    try:
        silence(target) if silence else logging.disable()
        log.critical("not heard")
        assert handler.messages() == []
    finally:
        target.disabled = False
        logging.disable(logging.NOTSET)


def test_nobody_waits_for_a_handler_and_what_is_too_much_is_counted(handler, monkeypatch):
    monkeypatch.setattr(logs, "_MAX_QUEUED_RECORDS", 10)
    handler.go_on.clear()
    log.info("held up")
    assert handler.entered.wait(SOON)
    for number in range(100):
        log.info("number=%d", number)
    assert not logs.flush(0.01)
    handler.go_on.set()

    *written, _, _, _ = messages = handler.messages()
    assert [m for m in messages if "number" in m] == [f"number={n}" for n in range(10)]
    assert [m for m in written if "number" not in m] == [
        "held up",
        "log handlers are too slow, records were dropped count=90",
    ]


@pytest.mark.parametrize("fault", [RuntimeError("no request"), SystemExit()])
def test_a_handler_that_raises_loses_that_record_alone(handler, capfd, fault):
    handler.fault = fault
    log.info("lost")
    assert logs.flush(SOON)
    handler.fault = None
    log.info("heard")

    assert handler.messages() == ["heard"]
    assert type(fault).__name__ in capfd.readouterr().err


class Failing(logs.Logger):
    """Fails to make its records, as without memory, or when a time limit strikes just then."""

    def prefix(self) -> str:
        raise MemoryError


def test_a_record_that_cannot_be_made_silences_no_other(handler):
    failing = threading.Thread(target=Failing(logging.getLogger("raft.tried")).info, args=("lost",))
    failing.start()
    failing.join()
    log.info("heard")

    heard, dropped = handler.messages()
    assert heard == "heard"
    assert dropped.endswith("records were dropped count=1")


def test_a_signal_handler_exception_during_logging_propagates():
    with pytest.raises(MemoryError):
        Failing(logging.getLogger("raft.tried")).warning("interrupted")


def run(script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=SOON, check=True
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "say", ["log.warning('the last')", "import atexit; atexit.register(log.warning, 'the last')"]
)
def test_the_last_records_of_a_program_are_written(say):
    """Also those of callbacks at exit."""
    assert (
        run(f"from raft import logs; log = logs.get_logger('raft'); {say}").stderr == "the last\n"
    )


FORK = """
import _thread, ctypes, faulthandler, logging, os, time
from raft import logs

class Handler(logging.Handler):
    def handle(self, record):
        if os.getpid() == parent:
            os.write(into, bytes(MUCH))  # one call says that it is here, and waits
        os.write(1, record.getMessage().encode())

parent, (out, into), MUCH = os.getpid(), os.pipe(), 4 << 20
logging.getLogger("raft").addHandler(Handler())
log = logs.get_logger("raft")
log.warning("the parent's, ")
os.read(out, 1)  # nobody else may want the interpreter during such a fork
while _thread._count() > 1:  # the thread that has started the writer has yet to exit
    time.sleep(0.001)
child = ctypes.PyDLL(None).fork()
if child == 0:
    faulthandler.dump_traceback_later(3, exit=True)
    log.warning("the child's, ")
    logs.flush(2)
    os._exit(0)
os.waitpid(child, 0)
os.fdopen(out, "rb", closefd=False).read(MUCH - 1)
"""


@pytest.mark.slow
def test_a_child_of_a_fork_without_hooks_writes_its_own_records_alone():
    assert run(FORK).stdout == "the child's, the parent's, "
