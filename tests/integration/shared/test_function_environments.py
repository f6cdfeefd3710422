"""Durable functions in notebooks, without docstrings or time zones, and with misplaced options."""

import subprocess
import sys
import zoneinfo
from datetime import UTC, datetime

import pytest

from raft.errors import InvalidConfigError
from raft.shared import sleep
from raft.shared.durable.replay import execution
from raft.shared.durable.worker import schedules
from tests.integration.shared.replay_driver import Driver


def run_cell(number, namespace, body):
    text = f"@shared.durable(every=60)\ndef total():\n    {body}\n"
    exec(compile(text, f"<cell {number}>", "exec"), namespace)
    return namespace["total"]


def test_a_notebook_may_define_a_function_again(caplog):
    namespace = {"shared": Driver().shared}
    run_cell(1, namespace, "return 1")

    assert run_cell(2, namespace, "return 2").start().look().state == "ready"
    assert namespace["shared"]._parts.functions["total"]() == 2
    assert "will not run" not in caplog.text
    with pytest.raises(InvalidConfigError, match="both called"):
        run_cell(3, {"shared": namespace["shared"]}, "return 3")


@pytest.mark.slow
def test_the_package_imports_without_docstrings():
    subprocess.run([sys.executable, "-B", "-OO", "-c", "import raft.shared"], check=True)


def test_the_default_zone_needs_no_database(monkeypatch):
    def find_nothing(name):
        raise zoneinfo.ZoneInfoNotFoundError(name)

    monkeypatch.setattr(schedules, "ZoneInfo", find_nothing)
    shared = Driver().shared
    schedule = shared.durable(lambda: None, name="nightly", cron="30 2 * * *").schedule
    now = datetime(2026, 1, 2, tzinfo=UTC).timestamp()

    assert (schedule.text, schedule.previous_and_next(now)[1]) == ("30 2 * * * UTC", now + 9000)
    with pytest.raises(InvalidConfigError, match="tzdata"):
        shared.durable(lambda: None, name="local", zone="Europe/Berlin")


def test_the_error_about_the_limit_of_steps_names_sleeps(monkeypatch):
    monkeypatch.setattr(execution, "MAX_STEPS", 3)

    assert "including sleeps" in Driver().execute(lambda: [sleep(1) for _ in range(4)]).why


@pytest.mark.parametrize(
    "chain",
    [
        lambda f: f.using(id=1).aio,
        lambda f: f.using(id=1).using(delay=1),
        lambda f: f.aio.using(id=1).using(delay=1),
        lambda f: f.aio.using(id=1).aio,
        lambda f: f.aio.aio,
    ],
)
def test_a_misplaced_using_or_aio_says_what_to_write(chain):
    with pytest.raises(AttributeError, match=r"one using.*function\.aio\.using"):
        chain(Driver().shared.durable(lambda: None, name="task"))
