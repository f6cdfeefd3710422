"""Test what an operator sees of schedules and stuck runs, and does about them.

The commands, `raft doctor`, the metrics and the web page all look at one node.
"""

import json
import re
import time
from datetime import datetime
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest

from raft.cli import doctor
from raft.client import RaftClient
from raft.engine.diagnostics.gauges import Gauges
from raft.shared import RunFailedError, RunNotFoundError, Shared, receive, step, wait_for
from raft.shared.fsm.queries import RUN_QUERIES
from raft.shared.inspection import diagnose_functions, list_schedules
from raft.testing.cluster import wait_for as until
from tests.integration.cli import single_node
from tests.integration.cli.single_node import WAIT_TIMEOUT
from tests.integration.cluster.page_forms import buttons, operator, press, read

pytestmark = pytest.mark.slow

node, address, raft = single_node.node, single_node.address, single_node.raft

NEXT_YEAR = datetime.now(ZoneInfo("Asia/Tokyo")).year + 1


@pytest.fixture(autouse=True)
def patient_and_quick(monkeypatch):
    monkeypatch.setattr(doctor, "_SAMPLE_INTERVAL", 0.0)
    monkeypatch.setattr("raft.ipc.departures._PROCESS_EXIT_GRACE", 0.0)  # delays the teardown
    monkeypatch.setattr(doctor, "_QUERY_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr("raft.contrib.web.actions._COMMAND_TIMEOUT", WAIT_TIMEOUT)
    for module in ("actions", "cluster", "primitives"):
        monkeypatch.setattr(f"raft.contrib.web.{module}.QUERY_TIMEOUT", WAIT_TIMEOUT)


@pytest.fixture
def shared(node):
    shared = Shared(
        node, timeout=WAIT_TIMEOUT
    )  # a worker's long poll would delay the endpoint's close
    yield shared
    shared.close()


@pytest.fixture
def visitor(address):
    with RaftClient(address) as client:
        yield operator(client)


@pytest.fixture
def worker(shared):
    """A worker that has reported a yearly schedule."""
    shared.durable(lambda: None, name="new year", cron="@yearly", zone="Asia/Tokyo")
    with shared.work(1) as worker:
        until(lambda: list_schedules(shared._parts, time.time()), WAIT_TIMEOUT)
        yield worker


def stop(worker, shared):
    worker.stop()
    until(lambda: not shared._parts.query("workers", "new year"), WAIT_TIMEOUT)


def page_of(visitor, run):
    return visitor.get(f"/runs/{run.number}").text


def suspended(run):
    until(lambda: run.look().state == "waiting", WAIT_TIMEOUT)
    return run


# ---- schedules ----


def test_a_schedule_is_shown_with_its_zone_and_next_due_time(worker, raft, visitor):
    row = f"new year @yearly Asia/Tokyo {NEXT_YEAR}-01-01 00:00:00 JST"

    assert " ".join(raft("runs")[1].splitlines()[-1].split()) == row
    assert row in read(visitor, "/")
    assert json.loads(raft("runs", "--json")[1])["schedules"] == [
        {
            "function": "new year",
            "schedule": "@yearly",
            "zone": "Asia/Tokyo",
            "next_due": f"{NEXT_YEAR}-01-01T00:00:00+09:00",
            "status": "",
        }
    ]


def test_doctor_names_a_schedule_without_a_worker_until_it_is_removed(worker, shared, raft):
    remove = "runs", "new year", "--remove-schedule"
    assert "new year" not in raft("doctor")[1]
    assert "a running worker still has the schedule" in raft(*remove)[2]
    stop(worker, shared)

    status, text, _ = raft("doctor")
    assert status == 4
    assert "No worker follows the schedule of new year (@yearly). It is due at" in text
    assert "`raft runs 'new year' --remove-schedule`" in text
    assert raft("runs")[1].endswith("no worker\n")

    assert raft(*remove)[:2] == (0, "Removed the schedule of new year.\n")
    assert "new year" not in raft("doctor")[1] + raft("runs")[1]
    assert "new year has no schedule" in raft(*remove)[2]


def test_doctor_names_an_overdue_schedule_whose_function_has_workers(worker, shared):
    (finding,) = diagnose_functions(shared._parts, time.time() + 400 * 86400)

    assert f"It was due at {NEXT_YEAR}-01-01 00:00:00 JST" in finding.summary


def test_the_page_offers_to_remove_only_a_schedule_without_a_worker(worker, shared, visitor):
    assert "Remove!" not in buttons(visitor.get("/").text)
    stop(worker, shared)

    text = press(visitor, visitor.get("/").text, "Remove")

    assert text.startswith("Removed the schedule of new year.")
    assert "@yearly" not in text


def test_the_metrics_report_a_schedule_without_a_worker(worker, shared, node):
    seen = {}

    class Sink:
        def set_gauge(self, name, value, labels=()):
            seen[name] = value

    def age_after(seconds):
        runtime = SimpleNamespace(wall_time_ns=lambda: time.time_ns() + seconds * 10**9)
        gauges = Gauges(SimpleNamespace(runtime=runtime, log_store=None), Sink())
        gauges._report_functions(node._core.features.shared_fsm.functions(), leads=False)
        return seen["raft.runs.oldestReadyAge"]

    stop(worker, shared)

    assert age_after(0) == seen["raft.runs.workers"] == 0
    assert age_after(400 * 86400) > 30 * 86400 * 1000


def test_a_node_without_the_queries_shows_no_schedules(worker, shared, raft, visitor, monkeypatch):
    stop(worker, shared)
    for name in ("schedules", "mismatches", "lines"):
        monkeypatch.delitem(RUN_QUERIES, name)

    assert "@yearly" not in raft("runs")[1] + raft("doctor")[1] + read(visitor, "/")


# ---- runs ----


def test_doctor_names_a_run_that_waits_for_other_code(shared, raft):
    run = shared.durable(lambda order: 1, name="sell").start(17)
    shared.durable(lambda: 2, name="sell")
    with shared.work(1):
        finding = f"1 run of sell waits for other code: `raft run {run.number}` says why"
        until(lambda: finding in raft("doctor")[1], WAIT_TIMEOUT)
        assert 'changed("name")' in raft("doctor")[1]
        run.cancel()
        assert "sell" not in raft("doctor")[1]


def test_a_run_that_waits_for_its_key_names_the_run_that_has_it(shared, node, raft, visitor):
    sell = shared.durable(lambda order: 1, name="sell")
    first, second = sell.using(key="ada").start_many([(1,), (2,)])
    why = f"its turn after run {first.number}, which has the key"

    assert why in raft("runs", "sell")[1]
    assert why in page_of(visitor, second)
    assert f'/runs/{first.number}"' in page_of(visitor, second)
    assert ["sell", "ada", str(first.number), "1"] == raft("runs")[1].splitlines()[-1].split()[:4]
    assert list(diagnose_functions(shared._parts, time.time())) == []
    assert "over an hour" in next(diagnose_functions(shared._parts, time.time() + 4000)).summary

    shared.durable(lambda: 2, name="sell")
    with shared.work(1):
        finding = f"the key 'ada', which run {first.number} has. That run waits for other code"
        until(lambda: finding in raft("doctor")[1], WAIT_TIMEOUT)
    ready_since = node._core.features.shared_fsm.functions()["sell"]["ready_since"]
    assert ready_since == second.number / 1e6


def test_doctor_does_not_name_runs_that_sleep_or_wait_for_a_retry(shared):
    failing = shared.durable(lambda: step(int, "x"), name="failing", pause=3600)
    waiting = shared.durable(lambda: wait_for("go"), name="waiting")
    with shared.work(1):
        for run in (failing.start(), waiting.start(), waiting.using(delay=3600).start()):
            suspended(run)

    assert list(diagnose_functions(shared._parts, time.time())) == []


def test_a_failed_run_names_its_failing_step(shared, raft, visitor):
    sell = shared.durable(lambda: [step(str), step(int, "x")], name="sell", tries=1)
    with shared.work(1), pytest.raises(RunFailedError):
        (run := sell.start()).result(WAIT_TIMEOUT)

    assert raft("runs", "--failed")[1].endswith("'x' (in step '2 int')\n")
    assert "'x' (in step '2 int')\n" in raft("run", run.number)[1]
    assert json.loads(raft("runs", "sell", "--json")[1])["runs"][0]["failing_step"] == "2 int"
    assert "(in step “2 int”)" in read(visitor, "/runs")


def test_an_id_that_looks_like_a_number_leads_to_its_run(shared, raft):
    run = shared.durable(lambda: 1, name="sell").using(id=17).start()

    assert f"use `raft run {run.number}` (sell)" in raft("run", 17)[2]
    assert "there is no run 18" in raft("run", 18)[2]


def test_an_operator_deletes_a_run_after_it_has_ended(shared, raft):
    starter = shared.durable(lambda: 1, name="sell").using(id="a")
    run = starter.start()
    assert "only after it has ended" in raft("run", run.number, "--delete")[2]
    run.cancel()

    assert raft("run", run.number, "--delete", "--free-id")[0] == 0
    assert "there is no run" in raft("run", run.number, "--delete")[2]
    assert starter.start().number != run.number


def test_an_operator_deletes_the_listed_runs(shared, raft):
    sell = shared.durable(lambda: 1, name="sell")
    *failed, ready = (sell.start() for _ in range(4))
    for run in failed:
        run.cancel()

    assert "2 of 3 failed runs" in raft("runs", "sell", "--failed", "--delete", "--most", 2)[1]
    assert raft("runs", "sell", "--failed", "--delete")[1] == "Deleted 1 of 1 failed runs.\n"
    assert [run.number for run in shared.runs()] == [ready.number]


def test_the_page_deletes_a_run(shared, visitor):
    run = shared.durable(lambda: 1, name="sell").start()
    run.cancel()

    assert f"Deleted run {run.number}." in press(visitor, page_of(visitor, run), "Delete run")
    with pytest.raises(RunNotFoundError):
        run.look()


def test_an_operator_sends_messages(shared, raft, visitor):
    chat = shared.durable(lambda: [receive("the user"), receive("the user")], name="chat")
    with shared.work(1):
        page = page_of(visitor, run := suspended(chat.start()))
        assert "Waiting for a message “the user”" in page
        for _ in range(2):
            send = "--send", "the user", '{"a": 1}', "--message-id", "first"
            assert raft("run", run.number, *send)[0] == 0
        assert "must be JSON" in press(visitor, page, "Send message", value="yes")
        assert "Sent the message" in press(visitor, page, "Send message", value='"yes"')

        assert run.result(WAIT_TIMEOUT) == [{"a": 1}, "yes"]
    assert "is done. It did not accept" in raft("run", run.number, "--send", "the user", "1")[2]


def test_an_operator_sees_a_message_sent_in_place_of_an_answer_and_answers(shared, raft):
    sell = shared.durable(lambda: wait_for("approved"), name="sell")
    with shared.work(1):
        run = suspended(sell.start())
        text = raft("run", run.number, "--send", "approved", '"yes"')[1]
        assert "  message approved 1: 'yes'\n" in text
        assert "has a message of that name, which only receive() reads" in text
        shown = json.loads(raft("run", run.number, "--json")[1])
        assert shown["messages"] == {"approved 1": "yes"}

        assert raft("run", run.number, "--answer", "approved", "17")[0] == 0
        assert run.result(WAIT_TIMEOUT) == 17
    assert "The answer came too late" in raft("run", run.number, "--answer", "approved", "1")[2]


def test_the_status_names_an_answer_sent_in_place_of_a_message(shared):
    chat = shared.durable(lambda: receive("the user"), name="chat")
    with shared.work(1):
        run = suspended(chat.start())
        run.answer("another name")
        assert run.look().why == "waits for message the user 1"
        run.answer("the user")
        assert "has an answer of that name, which only wait_for() reads" in run.look().why


@pytest.mark.parametrize("way", ["command", "page"])
def test_an_operator_cancels_a_run_with_cleanup(shared, raft, visitor, way):
    released = []

    @shared.durable
    def book():
        try:
            wait_for("paid")
        finally:
            step(released.append, "seat")

    with shared.work(1):
        run = suspended(book.start())
        if way == "command":
            assert raft("run", run.number, "--cancel", "--cleanup")[0] == 0
        else:
            press(visitor, page_of(visitor, run), "Cancel run", cleanup="on")
        with pytest.raises(RunFailedError, match="cancelled"):
            run.result(WAIT_TIMEOUT)

    assert released == ["seat"]


def test_a_run_that_has_cleaned_up_is_repeated_only_from_a_step(shared, raft, visitor):
    @shared.durable
    def book():
        try:
            wait_for("paid")
        finally:
            step(str, "release the seat")

    with shared.work(1):
        run = suspended(book.start())
        run.cancel()
        outdated = page_of(visitor, run)
        until(run.repeat, WAIT_TIMEOUT)
        suspended(run).cancel(cleanup=True)
        until(lambda: run.look().state == "failed", WAIT_TIMEOUT)
        page = page_of(visitor, run)

        assert buttons(page) == ["Delete run!", "Discard and repeat!"]
        assert "Cancelled with its cleanup. To run it again, discard" in page
        assert re.match(
            "This attempt had no effect: .* cleanup", press(visitor, outdated, "Repeat")
        )
        assert "would end again at once. Use --after" in raft("run", run.number, "--repeat")[2]

        assert "Resumed the cleanup" in press(visitor, page, "Discard and repeat", after="1")
        until(lambda: run.look().state == "failed", WAIT_TIMEOUT)
        assert "Resumed run" in press(visitor, page, "Discard and repeat", after="0")
        assert suspended(run).answer("paid")
        assert run.result(WAIT_TIMEOUT) is None


def test_the_page_names_the_zone_of_a_time(shared, visitor):
    run = shared.durable(lambda: 1, name="sell").start()
    zone = re.escape(run.look().started.astimezone().tzname())

    assert re.search(rf"Started [\d-]+ [\d:]+ {zone}", read(visitor, run))


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("run 1 --cleanup", "--cleanup requires --cancel"),
        ("run 1 --free-id", "--free-id requires --delete"),
        ("run 1 --message-id a", "--message-id requires --send"),
        ("run 1 --send user yes", "must be JSON"),
        ("run 1 --answer user yes", "must be JSON"),
        ("runs --failed --delete", "--delete requires a function"),
        ("runs sell --delete", "--failed or --state done"),
        ("runs --remove-schedule", "requires a function"),
    ],
)
def test_an_incomplete_command_says_what_it_lacks(raft, capfd, arguments, advice):
    with pytest.raises(SystemExit, match="2"):
        raft(*arguments.split())

    assert advice in capfd.readouterr().err
