"""Run the embedded node of docs/embedded.md, as printed, under development and real web servers."""

import json
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import EnqueueTimeoutError, ServerSuffrage
from raftsqlite import SQLiteStore
from tests.e2e.processes.web_hosts import DJANGO, FLASK, WAIT_TIMEOUT, Host, both_frameworks, stop
from tests.integration.cli.hosts import REPAIR_SCRIPT

pytestmark = pytest.mark.timeout(120)

VERBOSE_LOGGING = "import logging; logging.basicConfig(level=logging.INFO)"
WAITING = "waiting for another process"
FORKING_PROGRAM = """
import os, sys
import embedded, raft
from shop import Shop
embedded.start()
if os.fork() == 0:
    sys.exit()
os.wait()
assert Shop.connect(raft.RaftClient()).buy("tea") == 1
"""
LIFESPAN = """
import embedded, raft
from app import app as views
from shop import Shop
from uvicorn.middleware.wsgi import WSGIMiddleware

async def app(scope, receive, send):
    if scope["type"] != "lifespan":
        return await WSGIMiddleware(views)(scope, receive, send)
    await receive()
    with raft.embed(Shop) as embedded.node:
        await send({"type": "lifespan.startup.complete"})
        await receive()
    await send({"type": "lifespan.shutdown.complete"})
"""
# The first request lasts until the file `end` exists, and a new worker gives up after a moment.
LONG_REQUEST = """
import os, raft.folder, raft.hosting.probes, raft.service.environment
from raft.testing.cluster import wait_for
raft.folder.open_node.__kwdefaults__["wait"] = 0.2
raft.service.environment._BIND_TIMEOUT = raft.hosting.probes._PORT_RELEASE_TIMEOUT = 0.2

@app.before_request
def export():
    print("exporting", flush=True)
    wait_for(lambda: os.path.exists("end"), 60)
"""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Host, Host]]:
    """The host that founds a cluster alone, and one that can join it."""
    members = {"n1": free_address(), "n2": free_address()}
    with ExitStack() as cleanup:
        first = Host(tmp_path / "n1", {"n1": members["n1"]}, cleanup)
        second = Host(tmp_path / "n2", members, cleanup)
        yield first, second
    print(first.log(), second.log(), sep="\n----\n")  # pytest shows it after a failure


@pytest.mark.quick
def test_a_script_bootstraps_a_command_adds_a_voter_and_both_frameworks_write(hosts):
    """Run the library's three main uses in real processes, as part of `make test`."""
    first, second = hosts
    first.environment["RAFT_APP"] = "shop:Shop"
    peers = [{"id": "n1", "address": first.raft_address}]
    (first.folder / "peers.json").write_text(json.dumps(peers))
    (first.folder / "repair.py").write_text(REPAIR_SCRIPT)
    first.run("python repair.py --bootstrap peers.json")
    with SQLiteStore(first.folder / "data/n1/raft.db") as store:
        assert store.last_index() == 1

    first.start(FLASK.production), second.start(DJANGO.production)
    assert first.sell() == 1
    first.run(f"{DJANGO.add_server} n2 {second.raft_address}")

    assert second.sell() == 2
    with second.client() as client:
        assert client.get_configuration().has_vote("n2")


@both_frameworks
@pytest.mark.full(keep=1)
def test_a_cluster_grows_reloads_and_restarts_with_every_write(hosts, framework):
    first, second = hosts
    (second.folder / "gunicorn.conf.py").write_text(VERBOSE_LOGGING)
    development, production = first.start(framework.development), second.start(framework.production)
    assert first.sell() == 1

    # The second node must join although its web server has had no request.
    first.run(f"{framework.add_server} n2 {second.raft_address}")
    with second.client() as client:
        servers = client.get_configuration().servers
    assert [server.suffrage for server in servers] == [ServerSuffrage.VOTER] * 2
    assert second.post() == (200, b"2")  # on a follower

    # An edit restarts the leader, which hands over.
    views = first.folder / framework.views
    with first.replacing_its_process():
        views.write_text(views.read_text() + "# edited\n")
    assert "received leadership transfer request" in second.log()
    assert first.sell() == 3

    with first.client() as client:
        if client.wait_for_leader(WAIT_TIMEOUT)[1] != "n2":
            client.leadership_transfer("n2")
    assert second.sell() == 4
    assert first.sell() == 5
    with second.replacing_its_process():
        production.send_signal(signal.SIGHUP)  # a new worker starts while the old one still runs
    second.wait_for_log("starting leadership transfer")
    assert first.sell() == 6

    stop(production)
    stop(development)
    first.environment["MEMBERS"] = second.environment["MEMBERS"]
    first.start(framework.production), second.start(framework.production)
    assert first.sell() == 7
    first.check_health(), second.check_health()


def test_other_commands_start_no_node(hosts):
    host, _ = hosts

    for command in ("flask routes", "manage.py migrate", "manage.py shell -c 0", "manage.py test"):
        host.run(command)

    assert "Ran 1 test" in host.log()
    assert "raft.W" not in host.log()
    assert not (host.folder / "data").exists()


@pytest.mark.parametrize("options", ["", "--debug --no-reload", "--reload"])
@pytest.mark.full(keep=1)
def test_flask_starts_one_node_with_any_reloader_option(hosts, options):
    host, _ = hosts

    server = host.start(f"flask run {options} --port {{port}}")

    assert host.sell() == 1
    assert server.poll() is None
    assert WAITING not in host.log()


def test_a_second_worker_is_told_the_cure_under_django_s_logging(hosts):
    host, _ = hosts

    host.start(DJANGO.production.replace("--workers 1", "--workers 2"))

    host.wait_for_log(WAITING)
    assert "--workers 1" in host.log()
    assert "StoreLockedError" not in host.log()  # it is still waiting


def test_a_forked_child_that_exits_leaves_the_endpoint_open(hosts):
    host, _ = hosts
    (host.folder / "forks.py").write_text(FORKING_PROGRAM)

    host.run("python forks.py")

    assert "socket file" not in host.log()
    assert "Traceback" not in host.log()


def test_a_client_without_a_node_is_told_of_endpoints(hosts):
    with hosts[0].client() as client, pytest.raises(EnqueueTimeoutError, match=r"Endpoint\(node"):
        client.call(b"1", timeout=0.1)


def test_uwsgi_replaces_its_worker_and_ends_when_told_to(hosts):
    host, _ = hosts
    orders = host.folder / "orders"
    server = host.start(
        "uwsgi --module=wsgi:app --die-on-term --enable-threads --processes=1 --master --lazy-apps"
        " --master-fifo=orders --http-socket={address}"
    )
    assert host.sell() == 1

    orders.write_text("w")  # replace the workers
    host.wait_for_log("Respawned uWSGI worker")

    assert host.sell() == 2
    stop(server)


@pytest.mark.parametrize("port", ["", "RAFT_LISTEN", "RAFT_HEALTH"])
@pytest.mark.full(keep=1)
def test_gunicorn_survives_a_reload_during_a_request_that_outlasts_the_new_worker(hosts, port):
    host, _ = hosts
    if port:  # which the new worker meets before the folder
        host.environment[port] = host.raft_address if port == "RAFT_LISTEN" else free_address()
    with (host.folder / "app.py").open("a") as file:
        file.write(LONG_REQUEST)
    server = host.start(FLASK.production)

    with ThreadPoolExecutor() as pool:
        long_request = pool.submit(host.sell)
        host.wait_for_log("exporting")
        server.send_signal(signal.SIGHUP)
        host.wait_for_log("exited with code")
        (host.folder / "end").touch()

    assert (long_request.result(), host.sell()) == (1, 2)


@pytest.mark.parametrize(
    "command",
    [
        "waitress-serve --listen {address} wsgi:app",
        "uvicorn --port {port} asgi:app",
        "uvicorn --interface wsgi --port {port} wsgi:app",
    ],
)
@pytest.mark.full(keep=1)
def test_a_sole_node_accepts_its_next_release_after_sigterm(hosts, command):
    host, _ = hosts
    (host.folder / "asgi.py").write_text(LIFESPAN)

    for sold, release in enumerate("ab", 1):
        host.environment["RAFT_RELEASE"] = release
        server = host.start(command)
        assert host.sell() == sold
        server.terminate()
        assert server.wait(WAIT_TIMEOUT) == -signal.SIGTERM


def test_the_guide_starts_a_node_under_a_server_whose_command_uses_click(hosts):
    host, _ = hosts

    host.start("uvicorn --interface wsgi --port {port} wsgi:app")

    assert host.sell() == 1
