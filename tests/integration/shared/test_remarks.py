"""Test that a guess about code fails `check_replay`, is logged by a worker, and stops no run."""

import contextvars
import functools
import importlib
import logging
import sys
import threading

import pytest

from raft.shared import Function, sleep, step, wait_for
from raft.shared.durable.checks.lint import remarks_on
from raft.shared.durable.checks.source import read_application
from raft.shared.durable.worker.workers import Worker
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow

log = logging.getLogger("shop")
CHILD = object.__new__(Function)  # only its class matters
TENANT = contextvars.ContextVar("tenant")


def release():
    threading.Event().set()


def release_in_step():
    log.debug("releasing")
    step(release)


def timed(function):
    @functools.wraps(function)
    def wrapper():
        try:
            return function()
        finally:
            log.debug("timed")

    return wrapper


def acts_in_finally():
    try:
        sleep(1)
    finally:
        release()


def acts_in_bare_except():
    try:
        sleep(1)
    except:
        log.exception("failed")
        release()
        raise


def acts_in_helper():
    acts_in_finally()


def rereads():
    while wait_for("review") != "approved":
        step(release)


def sorts_in_finally():
    try:
        sleep(1)
    finally:
        for _ in sorted("ab"):
            step(release)


def calls_steps_in_finally():
    try:
        sleep(1)
    finally:
        release_in_step()


@timed
def logs_in_finally():
    sleep(1)


def log_end():
    """Only logs."""
    log.info("ended")


def logs_in_helper():
    try:
        sleep(1)
    finally:
        log_end()


def resets_a_variable():
    token = TENANT.set("ada")
    try:
        sleep(1)
    finally:
        TENANT.reset(token)


def polls():
    while not wait_for("review", timeout=60):
        step(release)


ACTING = [acts_in_finally, acts_in_bare_except, acts_in_helper]
HARMLESS = [sorts_in_finally, calls_steps_in_finally, logs_in_finally]
HARMLESS += [logs_in_helper, resets_a_variable]


@pytest.mark.parametrize("function", ACTING + HARMLESS)
def test_cleanup_code_around_a_wait_fails_neither_the_definition_nor_the_run(function):
    driver = Driver()

    assert (driver.execute(function, is_wrapped=False).state, driver.findings) == ("done", [])


@pytest.mark.parametrize("function", ACTING)
def test_check_replay_reports_cleanup_code_that_would_act_at_each_wait(function):
    with pytest.raises(ReplayError, match="would call release each time"):
        check_replay(function)


@pytest.mark.parametrize("function", [*HARMLESS, polls])
def test_harmless_code_gets_no_remark(function):
    read_application([function])

    assert list(remarks_on(function)) == []
    check_replay(function, answers={"review": True})


@pytest.mark.parametrize(
    ("function", "remark"),
    [
        (acts_in_finally, "this `finally` would call release"),
        (acts_in_bare_except, "this `except` would call release"),
        (rereads, "Write receive('review')"),
    ],
)
def test_a_worker_logs_a_remark_when_it_starts(function, remark, caplog, monkeypatch):
    driver = Driver()
    driver.deploy(function, is_wrapped=False)
    monkeypatch.setattr(Worker, "_start_threads", lambda _: None)
    monkeypatch.setattr("raft.shared.durable.worker.workers.after_fork_in_child", lambda _: None)
    assert not caplog.text

    driver.shared.work()

    assert caplog.text.count(remark) == 1
    assert f"at={__file__}:" in caplog.text


@pytest.mark.parametrize(
    "text", [b"", b"def broken(:", b"\xff\0", b"x = " + b"1+" * 9000 + b"1"], ids=len
)
def test_a_definition_succeeds_whatever_has_replaced_its_file(text, tmp_path, monkeypatch):
    path = tmp_path / "replaced.py"
    path.write_text("from raft.shared import wait_for\ndef approve(): return wait_for('go')\n")
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("replaced")
    del sys.modules["replaced"]
    path.write_bytes(text)
    driver = Driver()

    driver.start(module.approve, is_wrapped=False).answer("go", 1)

    assert driver.finish().result == 1


def test_starting_a_run_in_cleanup_code_counts_as_a_step():
    def parent():
        try:
            sleep(1)
        finally:
            CHILD.start().result()

    read_application([parent])
    assert list(remarks_on(parent)) == []
