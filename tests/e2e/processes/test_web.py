"""Test the example web applications, each on three hosts."""

from __future__ import annotations

import re
import time
import urllib.error
import urllib.parse
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path

import pytest

from examples.hosts import Host, three_hosts
from tests.amounts import amount
from tests.e2e.processes.web import PATIENCE, play


@pytest.mark.timeout(180)
def test_no_request_fails_or_counts_twice_while_nodes_are_killed_and_rolled(tmp_path: Path) -> None:
    load, count = play(tmp_path, seconds=amount(8.0, full=16.0))

    assert load.failures == {}
    assert count == len(load.waits), "each write that a client has sent counts once"


class Visitor:
    """A browser: keeps cookies, and sends what a form has hidden."""

    def __init__(self) -> None:
        cookies = urllib.request.HTTPCookieProcessor(CookieJar())
        self._open = urllib.request.build_opener(cookies).open

    def look(self, host: Host) -> str:
        """Return the page, as soon as there is one."""
        until = time.monotonic() + PATIENCE
        while True:
            try:
                with self._open(f"http://{host.http}/", timeout=PATIENCE) as answer:
                    return str(answer.read(), "utf-8")
            except urllib.error.URLError:
                if time.monotonic() > until:
                    raise
                time.sleep(0.05)

    def send(self, host: Host, path: str, **fields: str) -> str:
        """Send a form of the page; return the page after it."""
        hidden = re.findall(
            r'type="hidden" name="(csrf\w+|operation)" value="(.*?)"', self.look(host)
        )
        data = urllib.parse.urlencode(dict(hidden) | fields).encode()
        with self._open(f"http://{host.http}/{path}", data, PATIENCE) as answer:
            return str(answer.read(), "utf-8")


@pytest.mark.timeout(120)
@pytest.mark.parametrize("app", ["flask_app.app:app", "django_app.wsgi:application"])
def test_a_write_on_one_host_shows_on_all_hosts(tmp_path: Path, app: str) -> None:
    with three_hosts(tmp_path, "waitress", "--listen={http}", f"examples.{app}") as hosts:
        visitor = Visitor()

        assert '<span class="count">1</span>' in visitor.send(hosts[0], "count")
        page = visitor.send(hosts[1], "flags", flag="dark <mode>", is_on="1")

        assert "dark &lt;mode&gt;" in page
        assert ">on</button>" in visitor.look(hosts[2])
        assert '<span class="count">1</span>' in visitor.look(hosts[2])
        for host in hosts:  # the leader applies the command, and the followers forward it
            assert f"set on {host.name}" in visitor.send(host, "flags", flag=f"set on {host.name}")
