"""Test the example web applications, each on three hosts."""

from pathlib import Path

import pytest

from examples.hosts import three_hosts
from tests.amounts import amount
from tests.e2e.processes.visitor import Visitor
from tests.e2e.processes.web import play


@pytest.mark.timeout(180)
def test_no_request_fails_or_counts_twice_while_nodes_are_killed_and_rolled(tmp_path: Path) -> None:
    load, count = play(tmp_path, seconds=amount(8.0, full=16.0))

    assert load.failures == {}
    assert count == len(load.waits), "each write that a client has sent counts once"


@pytest.mark.timeout(120)
@pytest.mark.parametrize("app", ["flask_app.app:app", "django_app.wsgi:application"])
@pytest.mark.full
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
