"""Test how the admin web page shows and controls an application's locks, runs and queues."""

import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from flask.testing import FlaskClient
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.test import Client

from raft import OutcomeUnknownError, SnapshotError
from raft.client import RaftClient
from raft.contrib.web import make_page
from raft.contrib.web.cluster import QUERY_TIMEOUT
from raft.endpoint import Endpoint
from raft.ipc.connection import ClientConnection
from raft.shared import Run, Shared, SharedMachine, receive, step
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.integration.cluster.page_forms import buttons, form, operator, press, read, words
from tests.integration.cluster.page_login import HOST, NASTY, TOKEN, log_in
from tests.integration.cluster.shop import shop
from tests.support.spies import record_calls

pytestmark = pytest.mark.real_time

Runs = dict[str, Run[Any]]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster, tmp_path: Path) -> Iterator[RaftClient]:
    address = f"unix://{tmp_path}/raft.sock"
    with Endpoint(cluster.leader().node, address), RaftClient(address) as client:
        yield client


@pytest.fixture
def shared(client: RaftClient) -> Shared:
    return Shared(client, timeout=WAIT_TIMEOUT)


@pytest.fixture
def runs(shared: Shared) -> Iterator[Runs]:
    with shop(shared) as runs:
        yield runs


@pytest.fixture
def visitor(client: RaftClient, monkeypatch: pytest.MonkeyPatch) -> FlaskClient:
    # The machine may be busy.
    monkeypatch.setattr("raft.contrib.web.primitives.QUERY_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr("raft.contrib.web.cluster.QUERY_TIMEOUT", WAIT_TIMEOUT)
    return operator(client)


def hold(shared: Shared, part: str) -> None:
    """Take a lock as a process does that hangs: it is neither renewed nor given back."""
    shared._parts.acquire_lease(part, 600.0, 1)


@pytest.mark.slow
def test_the_page_says_that_it_is_up_then_the_servers_then_what_an_application_has(
    visitor: FlaskClient, runs: Runs
) -> None:
    text = read(visitor, "/")

    assert re.search(
        r"The cluster is up.* 1 run has failed\. Servers n1 has been leader .*"
        r"Locks .* order report \S+ process \d+ .*"
        r"Functions .* mail 0 0 1 0 0 1 sell 0 0 3 1 1 1 Queues .* exports 3 1 \d+ s "
        r"Sizes .* dict/prices 3 ",
        text,
    ), text


@pytest.mark.slow
def test_each_run_says_why_it_is_not_further_and_offers_what_can_work(
    visitor: FlaskClient, runs: Runs
) -> None:
    listed = read(visitor, "/runs")
    for name, why, offered in (
        ("finish", "", ["Delete run!"]),
        (
            "wait",
            "Waiting for the answer “approved”. The wait times out in 7 days.",
            ["Cancel run!"],
        ),
        ("sleep", "Sleeping. It wakes in 3 h.", ["Cancel run!"]),
        ("delay", "its start delay. It starts in 10 min.", ["Start now", "Cancel run!"]),
        ("retry", " min. Last error: ConnectionError: the", ["Try now", "Cancel run!"]),
        (
            "fail",
            "the address of order 20 (in step “2 ",
            ["Repeat", "Delete run!", "Discard and repeat!"],
        ),
    ):
        page = visitor.get(f"/runs/{runs[name].number}").text
        assert (why in words(page), why in listed, buttons(page)) == (True, True, offered), name

    failed = read(visitor, runs["fail"])
    assert "Argument 1 'order 20' Argument 2 900 Argument then 'fail'" in failed
    assert re.search(r"1 charge [\d-]+ [\d:]+ \S+ [\d.]+ m?s 'payment of 900 for order 20'", failed)
    assert "Last error Traceback" in failed
    assert "Result 'payment of 900 for order 17'" in read(visitor, runs["finish"])


@pytest.mark.slow
def test_a_run_shows_that_a_change_was_too_large_to_record(
    visitor: FlaskClient, shared: Shared
) -> None:
    run = shared.durable(lambda: step([].append, bytes(1 << 21)), name="fill").start()
    with shared.work(1):
        run.result(WAIT_TIMEOUT)

    assert "Warning: step '1 append' has made a change" in read(visitor, run)


@pytest.mark.slow
def test_a_ready_run_says_what_it_lacks(visitor: FlaskClient, shared: Shared) -> None:
    go_on = threading.Event()
    single = shared.durable(lambda: go_on.wait(WAIT_TIMEOUT), name="single", most=1)
    other = shared.durable(lambda: None, name="other")
    first, second = single.start(), single.start()
    assert "No worker is running this function" in read(visitor, first)
    assert "The cluster is up and takes writes, but needs attention." in read(visitor, "/")

    with shared.work(1), ExitStack() as ending:
        ending.callback(go_on.set)
        wait_for(lambda: first.look().state == "running")

        assert re.search(r"Executing step 1 on \S+ process \d+, attempt 1\.", read(visitor, first))
        assert "at most 1 run may execute at a time" in read(visitor, second)
        assert "Waiting for a free thread" in read(visitor, other.start())
        assert re.search(r"Workers .* process \d+ 1$", read(visitor, "/runs", function="single"))


@pytest.mark.slow
def test_a_run_leads_to_its_child_and_names_the_code_that_it_waits_for(
    visitor: FlaskClient, shared: Shared
) -> None:
    child = shared.durable(lambda order: 1, name="child")
    child.using(id="a").start(17)
    parent = shared.durable(lambda: child.run("a").result(), name="parent").start()
    shared.durable(lambda order, cents: 2, name="child")

    with shared.work(1):
        wait_for(lambda: "Waiting for the result of run" in read(visitor, parent))
        run = child.run("a")
        wait_for(lambda: "Waiting for a worker with matching code: the arg" in read(visitor, run))

    assert f'href="/runs/{run.number}"' in visitor.get(f"/runs/{parent.number}").text


@pytest.mark.slow
def test_runs_are_listed_by_function_and_state_and_found_by_id(
    visitor: FlaskClient, runs: Runs
) -> None:
    def ids(**query: str) -> list[str]:
        return re.findall(
            r"order (\d+) (?:sell )?(?:waiting|done|failed)", read(visitor, "/runs", **query)
        )

    assert sorted(ids(function="sell", state="waiting")) == ["18", "19", "21"]
    assert (ids(state="failed"), ids(function="mail")) == (["20"], [])
    for query in ({"function": "sell", "find": "order 19"}, {"find": runs["sleep"].number}):
        assert "Sleeping." in read(visitor, "/runs", **query).partition("sell : order 19")[2]
    assert "sell : order 18" in read(visitor, "/runs", find=" order 18")
    for wanted in ("order 99", "17", "9" * 30, "9" * 5000):
        assert "No run has the id or number" in read(visitor, "/runs", find=wanted)
    assert len(ids(state="none", most="many")) == 5
    assert [visitor.get(f"/runs/{n}").status_code for n in (17, 1 << 70, "x")] == [404] * 3


@pytest.mark.slow
def test_an_operator_cancels_and_repeats_a_run(visitor: FlaskClient, shared: Shared) -> None:
    with shop(shared) as runs:
        run = runs["wait"]
    waiting = visitor.get(f"/runs/{run.number}").text

    assert re.match(
        r"Cancelled run order 18\. .* Cancelled \d+ s ago", press(visitor, waiting, "Cancel run")
    )
    assert "This attempt had no effect: run" in press(visitor, waiting, "Cancel run")

    failed = visitor.get(f"/runs/{run.number}").text
    assert "must be a number" in press(visitor, failed, "Repeat", after="-1")
    assert "This attempt had no effect: there is no run 17" in press(
        visitor, failed, "Repeat", id="17"
    )
    assert "Resumed run order 18." in press(visitor, failed, "Repeat")
    assert (run.look().state, len(run.look().steps)) == ("ready", 1)

    run.cancel()
    assert '<option value="0">1 charge<' in failed
    press(visitor, failed, "Discard and repeat", after="0")
    assert (run.look().state, run.look().steps) == ("ready", [])
    done = str(runs["finish"].number)
    assert "This attempt had no effect: run" in press(visitor, failed, "Repeat", id=done)


@pytest.mark.slow
def test_a_search_lists_every_run_with_the_id(visitor: FlaskClient, shared: Shared) -> None:
    sell, mail = (shared.durable(lambda: 1, name=name) for name in ("sell", "mail"))
    first, _ = (each.using(id="order 17").start() for each in (sell, mail))
    mail.using(id=first.number).start()

    text = read(visitor, "/runs", find="order 17")

    assert "2 runs have the id or number “order 17”" in text
    assert re.findall(r"order 17 (\w+) ready", text) == ["mail", "sell"]
    assert "2 runs have" in read(visitor, "/runs", find=first.number)
    assert "sell : order 17" in read(visitor, "/runs", find="order 17", function="sell")
    first.cancel()
    first.delete()
    assert "mail : order 17" in read(visitor, "/runs", find="order 17")


@pytest.mark.slow
def test_cancelled_runs_are_counted_apart_from_failed_ones(visitor, shared) -> None:
    with shop(shared) as runs:
        runs["sleep"].cancel()

    assert re.search(
        r" 1 run has failed\..* Failed Cancelled .* sell 0 0 2 1 1 1 ", read(visitor, "/")
    )
    for state, order in ("failed", "20"), ("cancelled", "19"):
        text = read(visitor, "/runs", state=state)
        assert "failed 1 cancelled 1" in text
        assert re.findall(r"order (\d+) sell (\w+)", text) == [(order, state)]

    runs["sleep"].repeat()
    assert "failed 1 cancelled 0" in read(visitor, "/runs")


@pytest.mark.slow
def test_a_form_that_is_submitted_twice_sends_one_message(visitor, shared) -> None:
    chat = shared.durable(lambda: [receive("user") for _ in range(3)], name="chat")
    with shared.work(1):
        run = chat.start()
        for position in 1, 2:  # the next wait may get the same value again
            wait_for(lambda at=position: run.look().why == f"waits for message user {at}")
            page = visitor.get(f"/runs/{run.number}").text
            for _ in range(2):
                assert "Sent the message" in press(visitor, page, "Send message", value="1")
        run.send("user", "last")

        assert run.result(WAIT_TIMEOUT) == [1, 1, "last"]


@pytest.mark.slow
def test_a_refusal_looks_different_from_a_success(visitor, shared, client, monkeypatch) -> None:
    def look_of(action: str, **data: object) -> str:
        answer = visitor.post(
            f"/do/{action}", data=data, headers={"Origin": HOST}, follow_redirects=True
        )
        return re.findall(r'id="message"><p class="(\w+)"', answer.text)[0]

    run = shared.durable(lambda: 1, name="sell").start()
    assert [look_of("cancel", id=run.number) for _ in range(2)] == ["well", "bad"]

    monkeypatch.setattr(client, "leadership_transfer", lambda _: "n1")
    assert [look_of("transfer", id=each) for each in ("n1", "n2")] == ["well", "bad"]
    for error, look in (SnapshotError("no room"), "bad"), (OutcomeUnknownError("lost"), "poor"):
        monkeypatch.setattr(client, "snapshot", Mock(side_effect=error))
        assert look_of("snapshot") == look


@pytest.mark.slow
def test_a_lock_is_taken_from_the_owner_that_was_shown_and_from_no_other(
    visitor: FlaskClient, shared: Shared
) -> None:
    hold(shared, "lock/report")
    shared.dict("prices").set("0", 1)
    page = visitor.get("/locks").text
    assert buttons(page) == ["Free!"]

    assert re.match("Freed lock/report.* No locks are held", press(visitor, page, "Free"))

    with shared.lock("report", wait=0):
        assert "lock/report: the selected owner no longer holds it" in press(visitor, page, "Free")
        assert "lock/report" in shared.sizes()["keys"]
    assert "'dict/prices' is not a lock" in press(visitor, page, "Free", id="dict/prices")


@pytest.mark.slow
def test_jobs_are_shown(visitor: FlaskClient, shared: Shared) -> None:
    shared.dict("raft jobs").set("cleanup", [480_000, "failed", 3600.0])

    assert re.search(r"Jobs .* cleanup 2024-10-0\d [\d:]+ \S+ failed", read(visitor, "/"))


@pytest.mark.slow
def test_lists_have_an_end(
    visitor: FlaskClient, shared: Shared, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.contrib.web.primitives._MAX_OVERVIEW_ROWS", 2)
    monkeypatch.setattr("raft.contrib.web.primitives._MAX_TABLE_ROWS", 3)
    monkeypatch.setattr("raft.contrib.web.runs._DEFAULT_RUN_LIMIT", 2)
    monkeypatch.setattr("raft.contrib.web.runs._MAX_RUN_LIMIT", 3)
    for name in "abcde":
        hold(shared, f"lock/lock {name}")
        shared.queue(name).put(1)
        shared.counter(name).add()
        run = shared.durable(lambda: 1, name=name).start()
    hold(shared, "semaphore/a semaphore")
    run.cancel()

    text = read(visitor, "/")
    for said in ("2 of 6", "3 of 5", "the longest of 5 queues", "the largest of 5 primitives"):
        assert f"Showing {said}." in text
    assert "a semaphore (semaphore)" in text
    assert "Showing the first 3." in read(visitor, "/locks")
    assert re.findall(r"lock \w", read(visitor, "/locks", name="lock e")) == ["lock e"]
    assert "the 2 most recently updated of 5 runs" in read(visitor, "/runs")
    assert "the 3 most recently updated of 5 runs" in read(visitor, "/runs", most=10**9)


@pytest.mark.slow
def test_pages_escape_application_data(visitor: FlaskClient, shared: Shared) -> None:
    shared.queue(NASTY).put(1)
    shared.dict(NASTY).set("a", 1)
    named = shared.durable(lambda **_: 1, name=NASTY).start(**{NASTY: "\x1b" + "x" * 60_000})
    named.answer(NASTY, NASTY)
    with shop(shared, NASTY) as runs:
        pages = [visitor.get(f"/runs/{run.number}").text for run in (named, runs["fail"])]
        query = {"function": NASTY, "find": NASTY, "name": NASTY}
        pages += [visitor.get(path, query_string=query).text for path in ("/", "/runs", "/locks")]
        pages.append(visitor.get("/runs").text)
        assert f"Freed lock/{NASTY} report." in press(visitor, pages[2], "Free")

    for page in pages:
        assert NASTY in words(page)
        assert (page.count("<script"), "<img" in page, "\x1b" in page) == (1, False, False)
        assert len(page) < 50_000


@pytest.mark.slow
def test_joiners_are_shown_as_they_are_and_controls_as_escapes(visitor, shared) -> None:
    name = "علی\u200cمحمدی 👩\u200d💻"
    run = shared.durable(lambda *_: 1, name="sell").using(id=name).start(name, "\u202e \\u200c")

    text = read(visitor, run)

    assert f"sell : {name} " in text
    assert f"Argument 1 '{name}' Argument 2 '\\u202e \\\\u200c'" in text
    cancelled = press(visitor, visitor.get(f"/runs/{run.number}").text, "Cancel run")
    assert cancelled.startswith(f"Cancelled run {name}.")


@pytest.mark.slow
def test_a_stranger_sees_and_changes_nothing_of_an_application(
    client: RaftClient, runs: Runs
) -> None:
    run = f"/runs/{runs['wait'].number}"
    with_token = make_page(client, token=TOKEN).test_client()
    mounted = make_page(client, is_operator=lambda _: False).test_client()

    for path in ("/", "/locks", "/runs", "/runs?find=order+18", run, "/runs/17"):
        login, refusal = with_token.get(path), mounted.get(path)
        assert (login.status_code, words(login.text)) == (401, "Cluster Operator's token Log in")
        assert refusal.status_code == 403
        assert words(refusal.text) == "Forbidden Only operators may see this. Go to the overview"
    data = {"id": str(runs["wait"].number)}
    assert with_token.post("/do/cancel", data=data, headers={"Origin": HOST}).status_code == 403
    assert runs["wait"].look().state == "waiting"


def test_a_form_leads_back_to_its_view_and_nowhere_else(client: RaftClient) -> None:
    page = make_page(client, token=TOKEN)
    visitor = Client(DispatcherMiddleware(page, {"/cluster": page}))

    def after_login(back: str, token: str = TOKEN) -> str:
        answer = visitor.post("/cluster/login", data={"token": token, "back": back})
        return answer.headers["Location"]

    assert (
        'name="back" value="/runs?state=failed"' in visitor.get("/cluster/runs?state=failed").text
    )
    assert after_login("/runs?state=failed", "wrong") == "/cluster/runs?state=failed&wrong=1"
    assert after_login("/runs?state=failed&wrong=1") == "/cluster/runs?state=failed"
    for back in ("//localhost", "/\\localhost", "http://localhost/", "/logout", "/?\n"):
        assert after_login(back) == "/cluster/"


def test_a_mounted_page_opens_without_a_final_slash_and_links_back_from_unknown_paths(client):
    page = make_page(client, is_operator=lambda _: True)
    visitor = Client(DispatcherMiddleware(page, {"/cluster": page}))

    assert "<h2>Servers</h2>" in visitor.get("/cluster").text
    for path, status in ("/cluster/favicon.ico", 404), ("/cluster/do/cancel", 405):
        answer = visitor.get(path)
        assert (answer.status_code, '<a href="/cluster/">' in answer.text) == (status, True)


@pytest.mark.slow
@pytest.mark.parametrize("origin", [HOST, "https://proxy.example.com"])
def test_an_action_after_a_logout_leads_through_the_login_to_its_view(client, shared, origin):
    run = shared.durable(lambda: 1, name="sell").start()
    visitor = make_page(client, token=TOKEN).test_client()
    log_in(visitor)
    action, fields = form(visitor.get(f"/runs/{run.number}").text, "Cancel run")
    visitor.post("/logout", data=fields)

    page = visitor.post(action, data=fields, headers={"Origin": origin}).text

    assert words(page).startswith("You are logged out, so this attempt had no effect. Cluster")
    assert f'name="back" value="/runs/{run.number}"' in page
    assert run.look().state == "ready"


# ---- in trouble ----


@pytest.mark.slow
def test_without_a_majority_the_page_shows_what_it_has_and_offers_nothing(
    tmp_path: Path, monkeypatch
) -> None:
    address = f"unix://{tmp_path}/raft.sock"
    with Cluster(2, make_fsm=SharedMachine) as cluster:
        leader, (follower,) = cluster.leader(), cluster.followers()
        with Endpoint(leader.node, address), RaftClient(address) as client:
            shared, visitor = Shared(client, timeout=WAIT_TIMEOUT), operator(client)
            hold(shared, "lock/report")
            run = shared.durable(lambda: 1, name="sell").start()
            before = visitor.get(f"/runs/{run.number}").text
            cluster.stop(follower)
            wait_for(lambda: not client.leader_with_id()[1])
            requests = record_calls(
                monkeypatch,
                ClientConnection,
                "request",
                lambda _, deadline, method, *__: (method, deadline.remaining()),
            )

            pages = [visitor.get(path).text for path in ("/", "/locks", f"/runs/{run.number}")]
            refusal = press(visitor, before, "Cancel run")

            may_need_leader = {"call", "query", "of_leader"}
            assert (
                max(left for method, left in requests if method in may_need_leader) <= QUERY_TIMEOUT
            )
    assert all("The cluster is down" in page and "may be out of date" in page for page in pages)
    assert [buttons(page) for page in pages] == [["Take a snapshot here"], [], []]
    assert "New server id" not in pages[0]
    assert "report" in words(pages[1])
    assert "There is no leader, so no step can start." in pages[2]
    assert refusal.startswith("This attempt had no effect: the local node knows of no leader")


@pytest.mark.slow
def test_a_state_machine_that_hangs_does_not_hold_the_page_up(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("raft.contrib.web.primitives", "raft.contrib.web.cluster"):
        monkeypatch.setattr(f"{module}.QUERY_TIMEOUT", 0.1)
    has_begun, go_on = threading.Event(), threading.Event()
    monkeypatch.setattr(
        "raft.shared.fsm.machine._NullFSM.apply",
        lambda *_: has_begun.set() or go_on.wait(WAIT_TIMEOUT),
    )
    cluster.leader().node.apply(b"")
    has_begun.wait(WAIT_TIMEOUT)

    text = read(operator(client), "/")

    go_on.set()
    assert "The cluster has a leader, but a read takes more than a second." in text
    assert re.search("Servers n1 .* The shared state cannot be read: ", text)


@pytest.mark.slow
def test_watching_appends_nothing_to_the_log(cluster: Cluster, visitor: FlaskClient) -> None:
    node = cluster.leader().node
    node.barrier().result(WAIT_TIMEOUT)
    before = node.last_index()

    overview, *_ = [read(visitor, path) for path in ("/", "/runs", "/locks")]

    assert node.last_index() == before
    assert "and a read takes" in overview


@pytest.mark.slow
def test_a_full_disk_of_the_leader_is_the_heading(
    cluster: Cluster, visitor: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    always = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr(type(cluster.leader().node._core.disk), "is_full", always, raising=False)

    heading = "The cluster takes no writes, because the disk of n1 is almost full"
    cluster.wait_for(lambda: heading in read(visitor, "/"))
