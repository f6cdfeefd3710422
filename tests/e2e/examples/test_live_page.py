"""Test the live pages of the examples in Chromium, behind nginx, on three hosts."""

import os
from contextlib import ExitStack

import pytest

from examples.hosts import three_hosts
from raft import RaftClient
from raft.testing.cluster import wait_for
from tests.e2e.examples.proxy import NGINX, Proxy, is_listening
from tests.e2e.processes.visitor import Visitor
from tests.e2e.processes.web import WAIT_TIMEOUT, WEB
from tests.integration.cluster.browser import PROGRAM, Browser
from tests.support.hosts import ROOT

pytestmark = [
    pytest.mark.timeout(240),
    pytest.mark.skipif(
        not (PROGRAM and NGINX) and "CI" not in os.environ, reason="needs Chromium and nginx"
    ),
]

SERVERS = {
    "flask": WEB,
    "django-wsgi": "gunicorn --bind={http} --threads=8 examples.django_app.wsgi:application",
    "django-asgi": "uvicorn --port={port} examples.django_app.asgi:application",
}


class Site:
    """A browser that shows the live page of `host`, and a client that writes on `other`."""

    def __init__(self, opened, folder, server):
        self.count = 0
        hosts = three_hosts(folder, *SERVERS[server].split(), node="examples.board:Board")
        self.third, self.host, self.other = opened.enter_context(hosts)
        self._client = opened.enter_context(RaftClient(self.other.socket))
        self.proxy = opened.enter_context(Proxy(folder, self.host.http))
        self.browser = opened.enter_context(Browser(folder / "profile"))
        wait_for(lambda: is_listening(self.host.http), WAIT_TIMEOUT, "the web server")
        self.browser.open(f"http://{self.proxy.address}/live")

    def expect(self, element, text):
        script = f"document.getElementById('{element}').textContent"
        wait_for(lambda: self.browser.run(script) == text, WAIT_TIMEOUT, f"{text!r} in #{element}")

    def expect_warning(self, *, is_shown=True):
        script = "!document.getElementById('stale').hidden"
        wait_for(
            lambda: self.browser.run(script) == is_shown, WAIT_TIMEOUT, "the warning to change"
        )

    def write(self):
        """Make a write, and wait until the page shows it."""
        self._client.call(b'{"count": 1}', WAIT_TIMEOUT)
        self.count += 1
        self.expect("count", str(self.count))

    def expect_live(self):
        self.write()  # the page may still be reconnecting
        self.expect_warning(is_shown=False)
        for _ in range(3):  # each must arrive without the help of a later one
            self.write()


@pytest.fixture
def site(request, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(ROOT), str(tmp_path)]))
    monkeypatch.setenv("HOME", str(tmp_path))
    with ExitStack() as opened:
        yield Site(opened, tmp_path, request.param)


@pytest.mark.parametrize("site", SERVERS, indirect=True)
@pytest.mark.full(keep=1)
def test_a_page_stays_live_through_restarts_and_an_outage(site):
    site.expect_live()

    site.host.web.terminate()
    site.host.web.wait(20)  # gunicorn would kill a busy worker after 30 s, and uvicorn never
    site.expect_warning()
    site.host.start_web()
    site.expect_live()

    site.proxy.stop()
    site.proxy.start()
    site.expect_live()

    site.host.node.terminate()
    site.host.node.wait(WAIT_TIMEOUT)
    site.host.start_node()
    site.expect_live()

    for host in (site.third, site.other):
        host.node.kill()
        host.node.wait()
    site.expect_warning()
    for host in (site.third, site.other):
        host.start_node()
    site.expect_live()


@pytest.mark.parametrize("site", ["flask"], indirect=True)
def test_the_example_shows_the_name_of_a_flag_as_text(site):
    name = "<img src=x> & <b>thé</b>\n\ndata: 1"
    assert 'href="/live"' in Visitor().look(site.host)

    Visitor().send(site.other, "flags", flag=name, is_on="1")

    site.expect("flags", f"{name}: on")
