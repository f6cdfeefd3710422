"""Test the admin web page: its content, its access control, and its behavior in a browser."""

import json
import logging
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from flask.testing import FlaskClient
from werkzeug.wrappers import Response

from examples.ports import free_address
from raft import InvalidConfigError
from raft.client import RaftClient
from raft.contrib.web import MAX_REQUEST_BYTES, make_page
from raft.contrib.web.actions import ACTIONS
from raft.endpoint import Endpoint
from raft.shared import RunFailedError, Shared, SharedMachine, receive, step
from raft.testing.cluster import Cluster
from raft.testing.fsm import RecordingFSM
from raft.transport.listening import split_address
from raft.util.system import raise_open_file_limit
from tests.integration.cluster.browser import PROGRAM, Browser, served, wait_longer
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count
from tests.integration.cluster.page_forms import form, words
from tests.integration.cluster.page_login import HOST, NASTY, TOKEN, log_in, press
from tests.integration.cluster.shop import sell, shop

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    has_browser = "browser" in request.fixturenames
    with Cluster(
        3,
        configure=wait_longer if has_browser else lambda _: None,
        make_fsm=(lambda: SharedMachine(RecordingFSM())) if has_browser else RecordingFSM,
    ) as cluster:
        apply_count(cluster.leader(), 3)
        yield cluster


@pytest.fixture
def client(cluster: Cluster, tmp_path: Path) -> Iterator[RaftClient]:
    address = f"unix://{tmp_path}/raft.sock"
    with Endpoint(cluster.leader().node, address), RaftClient(address) as client:
        yield client


@pytest.fixture
def visitor(client: RaftClient) -> FlaskClient:
    return make_page(client, token=TOKEN).test_client()


def test_an_operator_sees_the_cluster_and_changes_it(
    visitor: FlaskClient, cluster: Cluster
) -> None:
    leader, other = cluster.leader(), cluster.followers()[0]
    page = log_in(visitor)
    assert re.search(
        rf"<h1>The cluster is up.*{leader.id} has been leader for \d+ s", page, re.DOTALL
    )
    assert "raft.shared" not in page
    assert "This node does not run" in visitor.get("/runs").text

    page = press(visitor, "transfer", id=other.id)

    assert f"{other.id} is now the leader." in page
    assert f"{leader.id} hands leadership to {other.id} (term " in page
    assert cluster.leader() is other
    assert "This attempt had no effect: " in press(visitor, "remove", id="n9")


def test_the_page_of_any_host_shows_and_changes_all(cluster: Cluster, tmp_path: Path) -> None:
    leader, (follower, other) = cluster.leader(), cluster.followers()
    address = f"unix://{tmp_path}/raft.sock"
    with (
        Endpoint(leader.node, f"unix://{tmp_path}/leader.sock"),  # every host has one
        Endpoint(follower.node, address),
        RaftClient(address) as client,
    ):
        visitor = make_page(client, token=TOKEN).test_client()
        page = log_in(visitor)
        assert f'aria-label="Demote: {other.id}"' in page
        assert page.count("up to date") == 2
        leader.node._core.state.leader_since -= 3 * 3600  # as if the follower had restarted since
        assert f"{leader.id} has been leader for 3 h," in visitor.get("/").text

        assert f"{other.id} is now a non-voter." in press(visitor, "demote", id=other.id)

        cluster.stop(other)  # only the leader notices
        cluster.wait_for(lambda: f"{other.id} has been missing" in visitor.get("/").text)
        assert "Promote" not in visitor.get("/").text


def test_a_host_that_cannot_ask_the_leader_offers_no_change(
    cluster: Cluster, tmp_path: Path
) -> None:
    address = f"unix://{tmp_path}/raft.sock"  # the leader has no endpoint
    with Endpoint(cluster.followers()[0].node, address), RaftClient(address) as client:
        page = log_in(make_page(client, token=TOKEN).test_client())

    assert "it is unknown here whether the cluster takes writes.</h1>" in page
    assert "This host cannot query the leader" in page
    assert "has been leader for at least " in page
    assert re.findall('action="/do/(.*?)"', page) == ["snapshot"]


def test_a_node_that_is_away_is_reported_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("raft.contrib.web.cluster", "raft.contrib.web.actions"):
        monkeypatch.setattr(f"{module}.QUERY_TIMEOUT", 0.05)
    with RaftClient(f"unix://{tmp_path}/raft.sock") as client:
        visitor = make_page(client, token=TOKEN).test_client()
        assert str(tmp_path) not in visitor.get("/").text

        assert "<h1>The local node is not responding." in log_in(visitor)
        assert visitor.get("/runs").status_code == 503
        assert "This attempt had no effect: the local node" in press(visitor, "snapshot")


def test_the_page_shows_the_application_and_the_commands_that_raised(visitor, cluster, monkeypatch):
    leader = cluster.leader()
    assert "No command has raised" in log_in(visitor)
    monkeypatch.setattr(RecordingFSM, "apply", lambda *_: {}["a secret"])
    failed = leader.node.apply(b"bad")
    assert isinstance(failed.exception(WAIT_TIMEOUT), KeyError)

    page = " ".join(re.sub("<.*?>", " ", visitor.get("/").text).split())

    assert re.search(r"State machine RecordingFSM Commands a second \d\.\d ", page)
    assert f"Log index see raft log {failed.index()} KeyError {failed.index()} " in page
    assert "a secret" not in page


def test_the_form_adds_a_non_voter_but_does_not_pretend_to_demote(visitor, cluster):
    voter, new = cluster.followers()[0], cluster.add()
    assert 'name="nonvoter"' in log_in(visitor)

    page = press(visitor, "add", id=new.id, address=new.address, nonvoter="on")

    assert f"{new.id} is now a non-voter." in page
    assert f'aria-label="Promote: {new.id}"' in page
    page = press(visitor, "add", id=voter.id, address=voter.address, nonvoter="on")
    assert f"This attempt had no effect: {voter.id} is already a voter" in page


def test_a_server_without_a_vote_gets_one(
    visitor: FlaskClient, cluster: Cluster, client: RaftClient
) -> None:
    new = cluster.add()
    client.add_nonvoter(new.id, new.address)
    assert f'aria-label="Promote: {new.id}"' in log_in(visitor)

    page = press(visitor, "promote", id=new.id)

    assert f"{new.id} is now a voter." in page
    assert f'aria-label="Demote: {new.id}"' in page


def test_an_outdated_page_does_not_promote_a_removed_server(visitor, cluster, client):
    new = cluster.add()
    client.add_nonvoter(new.id, new.address)
    action, fields = form(log_in(visitor), "Promote")
    client.remove_server(new.id)

    page = visitor.post(action, data=fields, follow_redirects=True).text

    assert f"This attempt had no effect: there is no server '{new.id}'" in words(page)
    assert client.get_configuration().server(new.id) is None


def test_a_server_that_the_majority_needs_cannot_be_removed(
    visitor: FlaskClient, cluster: Cluster
) -> None:
    log_in(visitor)
    leader, (lost, healthy) = cluster.leader(), cluster.followers()
    cluster.stop(lost)
    cluster.wait_for(lambda: any(peer.failures for peer in leader.node.peers()))

    page = press(visitor, "remove", id=healthy.id)

    assert f"This attempt had no effect: without {healthy.id} no command would work" in page
    assert sorted(re.findall(r'<button([^>]*) aria-label="(\w+ ?\w*: .*?)"', page)) == [
        ("", f"Make leader: {healthy.id}"),
        (' class="destroys"', f"Demote: {lost.id}"),
        (' class="destroys"', f"Remove: {lost.id}"),
    ]


@pytest.mark.parametrize(
    ("token", "origin", "who"),
    [
        ("", HOST, "unauthenticated request"),
        ("wrong", HOST, "unauthenticated request"),
        (TOKEN, "http://elsewhere", "cross-site request"),
        (TOKEN, "", "cross-site request"),
        (TOKEN, "http://[", "cross-site request"),
    ],
)
def test_nobody_else_changes_anything(
    visitor: FlaskClient,
    cluster: Cluster,
    caplog: pytest.LogCaptureFixture,
    token: str,
    origin: str,
    who: str,
) -> None:
    leader = cluster.leader()
    log_in(visitor, token)

    assert_refused(visitor, origin, who, caplog)

    assert cluster.leader() is leader
    assert len(leader.node.get_configuration().result(1).voters()) == 3


def assert_refused(
    visitor: FlaskClient, origin: str, who: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Try every action: the page must refuse each, and log that without being flooded."""
    caplog.clear()
    for action in ACTIONS:
        data = {"id": "n1", "address": "n1:1"}
        answer = visitor.post(f"/do/{action}", data=data, headers={"Origin": origin})
        assert answer.status_code == 403
    assert caplog.text.count(f"rejected {who} path=/do/{next(iter(ACTIONS))} ") == 1


def test_it_works_behind_a_proxy_that_names_itself_as_the_host(
    visitor: FlaskClient, cluster: Cluster
) -> None:
    """As nginx and Apache do unless told otherwise. The page's forms prove where they are from."""
    behind = {"Host": "127.0.0.1:8080", "Origin": "https://cluster.example.com"}
    visitor.post("/login", data={"token": TOKEN}, headers=behind, base_url="https://localhost")
    page = visitor.get("/", headers=behind, base_url="https://localhost").text
    found = re.search(r'name="form" value="(.+?)"', page)
    assert found

    def snapshot(proof: str) -> int:
        data, place = {"form": proof}, "https://localhost"
        return visitor.post("/do/snapshot", data=data, headers=behind, base_url=place).status_code

    assert (snapshot(found[1]), snapshot("another"), snapshot("")) == (303, 403, 403)


def test_a_visit_ends_when_the_operator_wants(visitor: FlaskClient) -> None:
    assert "is the leader" in log_in(visitor)

    visitor.post("/logout", headers={"Origin": HOST})

    assert visitor.get("/").status_code == 401


@pytest.mark.parametrize("logins", [0, 1])
def test_a_copy_of_the_cookie_ends_with_the_visit(visitor: FlaskClient, logins: int) -> None:
    thief, colleague = visitor.application.test_client(), visitor.application.test_client()
    log_in(visitor)
    log_in(colleague)
    cookie = visitor.get_cookie("raft_page")
    assert cookie is not None
    thief.set_cookie("raft_page", cookie.value)
    for _ in range(logins):
        log_in(visitor)

    visitor.post("/logout", headers={"Origin": HOST})

    assert thief.get("/").status_code == 401
    assert colleague.get("/").status_code == 200
    assert "is the leader" in log_in(visitor)


@pytest.mark.parametrize("said", [b"", b"GET /readyz HT"], ids=["silent", "half a request"])
def test_idle_connections_keep_nobody_from_the_page(
    client: RaftClient, tmp_path: Path, said: bytes
) -> None:
    pytest.importorskip("waitress")
    raise_open_file_limit()
    listen, address = free_address(), f"unix://{tmp_path}/raft.sock"
    command = [sys.executable, "-m", "raft", "web", "--socket", address, "--listen", listen]
    environment = os.environ | {"RAFT_WEB_TOKEN": TOKEN}
    with ExitStack() as opened:
        page = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)
        opened.enter_context(page)
        opened.callback(page.kill)
        assert page.stdout is not None
        page.stdout.readline()
        for _ in range(700):  # more than it takes at a time
            idle = opened.enter_context(
                socket.create_connection(split_address(listen), WAIT_TIMEOUT)
            )
            idle.sendall(said)

        asking = opened.enter_context(closing(HTTPConnection(listen, timeout=30.0)))
        asking.request("GET", "/livez")

        assert asking.getresponse().read() == b"ok\n"


def test_a_cookie_over_https_never_goes_over_plain_http(visitor: FlaskClient) -> None:
    origin = {"Origin": "https://localhost"}  # the proxy itself speaks HTTP
    answer = visitor.post("/login", data={"token": TOKEN}, headers=origin)

    assert "Secure" in answer.headers["Set-Cookie"]


def test_strangers_get_nothing_to_guess_by_and_send_nothing_large(visitor: FlaskClient) -> None:
    wrong = visitor.post("/login", data={"token": "wrong"}, headers={"Origin": HOST})
    assert "Set-Cookie" not in wrong.headers
    assert "Incorrect token." in visitor.get(wrong.headers["Location"]).text

    large = visitor.post(
        "/login", data={"token": "x" * MAX_REQUEST_BYTES}, headers={"Origin": HOST}
    )
    assert large.status_code == 413


def test_a_new_token_ends_all_visits(
    client: RaftClient, visitor: FlaskClient, caplog: pytest.LogCaptureFixture
) -> None:
    log_in(visitor)
    cookie = visitor.get_cookie("raft_page")
    assert cookie is not None

    later = make_page(client, token="another one of operators").test_client()
    later.set_cookie("raft_page", cookie.value)

    assert later.get("/").status_code == 401
    assert_refused(later, HOST, "unauthenticated request", caplog)


def test_a_stranger_writes_no_lines_into_the_log(
    visitor: FlaskClient, caplog: pytest.LogCaptureFixture
) -> None:
    visitor.post("/do/x%0Aoperator requested action=remove")

    assert "path=/do/x\\noperator requested" in caplog.text


def test_strangers_see_whether_the_node_can_serve_and_no_more(
    visitor: FlaskClient, cluster: Cluster
) -> None:
    assert [visitor.get(path).text for path in ("/livez", "/readyz")] == ["ok\n", "ok\n"]
    assert "is the leader" not in visitor.get("/").text

    cluster.disconnect(cluster.leader())

    cluster.wait_for(lambda: visitor.get("/readyz").status_code == 503)
    assert visitor.get("/livez").status_code == 200


def test_the_page_is_never_open_to_all(client: RaftClient) -> None:
    for token in ("", "short"):
        with pytest.raises(InvalidConfigError, match="pass a token of at least 16 characters"):
            make_page(client, token=token)


# ---- in a browser ----


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    if PROGRAM is None and "CI" not in os.environ:
        pytest.skip("needs Chromium")
    with Browser(tmp_path / "profile") as browser:
        yield browser


def show_real_addresses(response: Response) -> Response:
    """Name no address that only a server of tests has."""
    response.set_data(re.sub(r"\bn(\d):1\b", r"10.0.0.\1:7000", response.get_data(as_text=True)))
    return response


@pytest.fixture
def open_page(client: RaftClient, browser: Browser) -> Iterator[Browser]:
    """Return a browser that shows the page to an operator."""
    page = make_page(client, is_operator=lambda _: True)
    if "PICTURES" in os.environ:
        page.after_request(show_real_addresses)
    with served(page) as url:
        browser.open(url)
        yield browser


@pytest.mark.timeout(90)
def test_a_browser_runs_the_page_and_nothing_that_a_name_brings(
    client: RaftClient, open_page: Browser
) -> None:
    client.add_nonvoter(NASTY, f"{NASTY}:1")

    # The page's own script runs.
    open_page.wait_for("Number.isFinite(parseInt(find('rate').textContent))")
    for place in ("h3", "dd", ".trouble"):
        text = f"[...document.querySelectorAll('{place}')].map(each => each.textContent).join()"
        open_page.wait_for(f"{text}.includes({json.dumps(NASTY)})")

    assert open_page.run("document.querySelector('img')") is None
    assert open_page.run("window.taken") is None


@pytest.mark.timeout(90)
def test_a_script_that_gets_into_the_page_does_not_run(
    client: RaftClient, browser: Browser
) -> None:
    page = make_page(client, is_operator=lambda _: True)

    @page.after_request
    def spoil(response: Response) -> Response:
        response.set_data(response.get_data(as_text=True).replace("<main>", f"<main>{NASTY}"))
        return response

    with served(page) as url:
        browser.open(url)
        assert browser.run("document.querySelectorAll('main img').length") == 1
        assert browser.run("window.taken") is None

        browser.ask("Page.setBypassCSP", enabled=True)  # so it is the policy that has stopped it
        browser.open(f"{url}?again")
        browser.wait_for("window.taken == 2")


@pytest.mark.timeout(90)
def test_an_operator_needs_no_mouse(client: RaftClient, cluster: Cluster, browser: Browser) -> None:
    leader, (other, lost) = cluster.leader(), cluster.followers()
    focus = "document.activeElement"
    with served(make_page(client, token=TOKEN)) as url:
        browser.open(url)
        browser.wait_for(f"{focus}.name == 'token'")
        browser.write(TOKEN)
        browser.press("Enter")
        browser.wait_for("document.getElementById('live')")

        while browser.run(f"{focus}.ariaLabel") != f"Make leader: {other.id}":
            browser.press("Tab")
            assert browser.run(f"getComputedStyle({focus}).outlineStyle") == "solid"
        cluster.stop(lost)
        browser.wait_for("update().then(() => document.querySelector('#live .trouble'))")
        assert browser.run(f"{focus}.ariaLabel") == f"Make leader: {other.id}"

        browser.is_sure = False
        browser.press("Enter")
        assert browser.questions == [f"Make {other.id} the leader?"]
        assert cluster.leader() is leader

        browser.is_sure = True
        browser.press("Enter")
        browser.wait_for(
            f"{focus}.textContent == '{other.id} is now the leader.'"
        )  # it is read aloud
        assert cluster.leader() is other


@pytest.mark.timeout(90)
def test_a_screen_reader_hears_once_what_is_wrong(
    client: RaftClient, cluster: Cluster, open_page: Browser
) -> None:
    lost = cluster.followers()[0]
    missing = f"{lost.id} has been missing for"
    trouble = "document.querySelector('#live .trouble')?.textContent"
    cluster.stop(lost)

    open_page.wait_for(f"update().then(() => find('news').textContent.includes('{missing}'))")
    open_page.run("find('news').textContent = ''")
    before = open_page.run(trouble)
    open_page.wait_for(f"update().then(() => {trouble} != {json.dumps(before)})")

    assert missing in open_page.run(trouble)
    assert missing not in open_page.run("find('news').textContent")

    client.close()
    open_page.run("update()")
    assert open_page.run("find('news').textContent").startswith("The local node is not responding")
    assert open_page.run("document.querySelector('#live button')") is None

    open_page.ask("Network.enable")
    open_page.ask("Network.setBlockedURLs", urls=["*"])
    open_page.run("update()")
    assert open_page.run("find('old').checkVisibility() && find('live').inert")


@pytest.mark.timeout(90)
def test_the_page_fits_every_window(
    client: RaftClient, open_page: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With PICTURES=docs this makes the pictures of docs/operating.md."""
    monkeypatch.setattr("socket.gethostname", lambda: "web1")
    folder = os.environ.get("PICTURES")
    with shop(Shared(client, timeout=WAIT_TIMEOUT)) as runs:
        open_page.open(open_page.run("location.href"))  # now with the tabs of the shared parts
        for name, width, height, is_dark in (
            ("page", 1000, 1230, False),
            ("page-dark", 1000, 1230, True),
            ("page-phone", 390, 760, False),
            ("narrowest", 320, 760, False),
        ):
            open_page.look(width, height, is_dark=is_dark)
            assert open_page.run("document.documentElement.scrollWidth") <= width
            if folder and name != "narrowest":
                Path(folder, f"{name}.png").write_bytes(open_page.picture())
        home = open_page.run("location.href")
        controls = "[...document.querySelectorAll('a, button, select, label')]"
        lowest = f"Math.min(...{controls}.map(each => each.getBoundingClientRect().height))"
        assert open_page.run(lowest) >= 44
        for view in (f"runs/{runs['fail'].number}", "runs?function=sell"):
            open_page.open(home + view)
            assert open_page.run("document.documentElement.scrollWidth") <= width
            assert open_page.run(lowest) >= 44

        # A keyboard stays at its run when the list gets another row.
        open_page.run("document.querySelector('td a').focus()")
        focused = open_page.run("document.activeElement.href")
        Shared(client).durable(sell).using(delay=600).start(22, 900)
        open_page.wait_for("update().then(() => document.querySelectorAll('td a').length == 6)")
        assert open_page.run("document.activeElement.href") == focused


@pytest.mark.timeout(90)
def test_a_cancel_cleans_up_although_the_run_changed_after_the_tick(client, open_page) -> None:
    shared, may_fail, released = Shared(client, timeout=WAIT_TIMEOUT), threading.Event(), []

    def charge() -> None:
        may_fail.wait(WAIT_TIMEOUT)
        raise ConnectionError("the bank is down")

    @shared.durable(pause=1200)
    def book() -> None:
        try:
            step(charge)
        finally:
            step(released.append, "seat")

    state = "update().then(() => document.querySelector('.why strong').textContent == '{}')"
    with shared.work(1):
        run = book.start()
        open_page.open(f"{open_page.run('location.href')}runs/{run.number}")
        open_page.wait_for(state.format("Running"))
        open_page.click("[name=cleanup]")
        may_fail.set()
        open_page.wait_for(state.format("Waiting"))
        assert open_page.run("document.activeElement.name") == "cleanup"

        open_page.click("button.destroys")

        with pytest.raises(RunFailedError, match="cancelled"):
            run.result(WAIT_TIMEOUT)
    assert released == ["seat"]


@pytest.mark.timeout(90)
def test_a_draft_survives_a_refusal_and_a_double_click_sends_it_once(client, open_page) -> None:
    shared = Shared(client, timeout=WAIT_TIMEOUT)
    chat = shared.durable(lambda: [receive("user"), receive("user")], name="chat")
    field, send = "document.querySelector('[name=value]')", "[aria-label^='Send message']"
    with shared.work(1):
        run = chat.start()
        open_page.open(f"{open_page.run('location.href')}runs/{run.number}")
        open_page.wait_for(f"update().then(() => {field})")
        open_page.click("[name=value]")
        open_page.write('"ye')
        open_page.click(send)
        open_page.wait_for("document.readyState == 'complete' && find('message').children.length")
        assert open_page.run(f"update().then(() => {field}.value)") == '"ye'

        open_page.run(f"{field}.focus(), {field}.setSelectionRange(3, 3)")
        open_page.run(f"{field}.form.append(''), update()")  # makes the refresh replace the form
        open_page.write('s"')
        open_page.click(send, times=2)
        open_page.wait_for("document.querySelector('#message .well')")
        run.send("user", "last")

        assert run.result(WAIT_TIMEOUT) == ["yes", "last"]


@pytest.mark.full
@pytest.mark.timeout(90)
def test_a_refused_add_keeps_its_form_and_a_second_click_submits_nothing(
    cluster: Cluster, open_page: Browser, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raft.contrib.web")
    entered = ["n9", cluster.leader().address]
    for name, text in zip(("id", "address"), entered, strict=True):
        open_page.click(f"form.line [name={name}]")
        open_page.write(text)
    open_page.click("[name=nonvoter]")

    open_page.run(
        "form = document.querySelector('form.line'), form.requestSubmit(), form.requestSubmit()"
    )

    open_page.wait_for("document.readyState == 'complete' && find('message').children.length")
    assert open_page.run("fields().map(each => each.checked || each.value)") == [*entered, True]
    assert open_page.questions == ["Add this server?"]
    assert caplog.text.count("operator requested action=add") == 1


def test_the_page_warns_if_the_leader_runs_another_class(tmp_path: Path) -> None:
    classes = (type(f"Shop{number}", (RecordingFSM,), {}) for number in range(9))
    address = f"unix://{tmp_path}/raft.sock"
    with (
        Cluster(2, configure=wait_longer, make_fsm=lambda: next(classes)()) as cluster,
        Endpoint(cluster.leader().node, f"unix://{tmp_path}/leader.sock"),
        Endpoint(cluster.followers()[0].node, address),
        RaftClient(address) as client,
    ):
        visitor = make_page(client, is_operator=lambda _: True).test_client()
        warning = r"needs attention.*runs the state machine \S*Shop\d, but the leader .*Shop\d"

        cluster.wait_for(lambda: re.search(warning, visitor.get("/").text, re.DOTALL))
