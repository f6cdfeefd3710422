"""Test the live page of the Flask example in Chromium, on three hosts."""

import os

import pytest

from examples.hosts import three_hosts
from raft.testing.cluster import wait_for
from tests.e2e.processes.visitor import Visitor
from tests.e2e.processes.web import PATIENCE, WEB, leader
from tests.integration.cluster.browser import PROGRAM, Browser

pytestmark = [
    pytest.mark.timeout(120),
    pytest.mark.skipif(PROGRAM is None and "CI" not in os.environ, reason="needs Chromium"),
]


@pytest.fixture
def hosts(tmp_path):
    """The leader's host, and then the others."""
    with three_hosts(tmp_path, *WEB.split()) as hosts:
        first = leader(hosts)
        yield sorted(hosts, key=lambda host: host is not first)


@pytest.fixture
def browser(hosts, tmp_path):
    """A browser that shows the live page of `hosts[1]`."""
    assert 'href="/live"' in Visitor().look(hosts[1])
    with Browser(tmp_path / "profile") as browser:
        browser.open(f"http://{hosts[1].http}/live")
        expect(browser, "count", "0")
        yield browser


def expect(browser, element, text):
    script = f"document.getElementById('{element}').textContent"
    wait_for(lambda: browser.run(script) == text, PATIENCE, f"{text!r} in #{element}")


def test_it_shows_another_hosts_writes_as_text_before_and_after_the_leader_dies(hosts, browser):
    name = "<img src=x> & <b>thé</b>\n\ndata: 1"
    Visitor().send(hosts[2], "flags", flag=name, is_on="1")
    expect(browser, "flags", f"{name}: on")

    hosts[0].node.kill()
    Visitor().send(hosts[2], "count")

    expect(browser, "count", "1")


def test_gunicorn_stops_cleanly_and_the_page_catches_up_after_its_restart(hosts, browser):
    hosts[1].web.terminate()
    assert hosts[1].web.wait(20) == 0  # gunicorn would kill a busy worker after 30 s
    expect(browser, "status", "Reconnecting…")
    Visitor().send(hosts[2], "count")

    hosts[1].start_web()

    expect(browser, "count", "1")
    expect(browser, "status", "Connected.")
