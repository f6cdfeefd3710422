"""Run the embedded node of docs/servers.md, as printed, under development and real web servers."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from examples.kv.tour import free_address
from raft import EnqueueTimeoutError, RaftClient, ServerSuffrage
from raft.testing.cluster import SCALE, wait_for

pytestmark = pytest.mark.timeout(120)

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs" / "servers.md").read_text()
PATIENCE = 30.0  # seconds
BIN = Path(sys.executable).parent
VERBOSE_LOGGING = "import logging; logging.basicConfig(level=logging.INFO)"
WAITING = "waiting for another process"

# The files of a Django project that `startproject` and `startapp` would have made.
DJANGO_FILES = {
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
execute_from_command_line(sys.argv)
""",
    "mysite/settings.py": """
INSTALLED_APPS += ["sales"]
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "secret", ["*"], "mysite.urls"
WSGI_APPLICATION = "mysite.wsgi.application"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
""",
    "mysite/urls.py": """
from django.urls import path
from sales.views import sell
urlpatterns = [path("sell", sell)]
""",
    "sales/__init__.py": "",
    "sales/tests.py": """
from django.test import SimpleTestCase
class Sales(SimpleTestCase):
    def test_sell(self):
        self.assertEqual(self.client.post("/sell").content, b"1")
""",
}
FORKING_PROGRAM = """
import os, sys
import embedded, raft
embedded.start()
if os.fork() == 0:
    sys.exit()
os.wait()
assert raft.RaftClient().call(b"1") == 1
"""


class Framework(NamedTuple):
    development: str  # the commands that start a web server
    production: str
    add_server: str
    views: str  # the file with the view


def printed(command: str) -> str:
    assert f"`{command}" in GUIDE
    return command


FLASK = Framework(
    printed("flask run --debug") + " --port {port}",
    printed("gunicorn --workers 1 --threads 8 wsgi:app") + " --bind {address}",
    printed("flask add-server"),
    "app.py",
)
DJANGO = Framework(
    printed("manage.py runserver") + " {address}",
    printed("gunicorn --workers 1 --threads 8 mysite.wsgi") + " --bind {address}",
    printed("manage.py add_server"),
    "sales/views.py",
)
both_frameworks = pytest.mark.parametrize("framework", [FLASK, DJANGO], ids=["flask", "django"])


def soon(predicate: Callable[[], object], what: str):
    return wait_for(predicate, PATIENCE / SCALE, what)


class Host:
    """One host with a copy of the guide's programs. Its web servers write to the file `log`."""

    def __init__(self, folder: Path, members: dict[str, str], cleanup: ExitStack) -> None:
        self.folder, self.id, self._cleanup = folder, folder.name, cleanup
        self.raft_address, self._address = members[self.id], free_address()
        self._environment = {
            "HOST": self.id,
            "MEMBERS": ",".join(map("=".join, members.items())),
            "HOME": str(folder),  # gunicorn keeps a socket there
            "PYTHONPATH": str(ROOT),
        }
        files = dict(re.findall(r"```python\n# (\S+\.py)\n(.*?)```", GUIDE, re.DOTALL))
        files |= DJANGO_FILES | {"log": ""}
        (settings,) = re.findall(r"```\n(INSTALLED_APPS = .*?)```", GUIDE, re.DOTALL)
        settings = settings.replace("..., ", "") + printed('RAFT_SOCKET = "data/raft.sock"')
        files["mysite/settings.py"] = settings + files["mysite/settings.py"]
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(content)

    def start(self, command: str) -> subprocess.Popen[bytes]:
        port = self._address.rpartition(":")[2]
        program, *arguments = command.format(address=self._address, port=port).split()
        words = [sys.executable, program] if program == "manage.py" else [BIN / program]
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [*words, *arguments],
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._cleanup.callback(kill_with_children, process)
        return process

    def run(self, command: str) -> None:
        assert self.start(command).wait(PATIENCE) == 0, self.log()

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def wait_for_log(self, text: str, count: int = 1) -> None:
        soon(lambda: self.log().count(text) >= count, f"{text!r} in the log")

    @contextmanager
    def replacing_its_process(self) -> Iterator[None]:
        """After the block, wait until another process has opened the node's folder."""
        lock = self.folder / f"data/{self.id}/raft.db.lock"
        owner = lock.read_text()
        yield
        soon(lambda: lock.read_text() != owner, "the next process")

    def client(self) -> RaftClient:
        return RaftClient(self.folder / "data/raft.sock")

    def post(self) -> tuple[int, bytes]:
        """Request the view once. Return the status, which is 0 without an answer, and the body."""
        try:
            with urllib.request.urlopen(f"http://{self._address}/sell", b"", PATIENCE) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()
        except OSError:
            return 0, b""

    def sell(self) -> int:
        """Sell one as soon as the view accepts it, and return the total."""
        return int(soon(lambda: (got := self.post())[0] == 200 and got[1], "a sale"))

    def check_health(self) -> None:
        with self.client() as client:
            soon(lambda: client.explain() == [], f"no findings on {self.id}")
        assert "Traceback" not in self.log()


def kill_with_children(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    assert process.wait(PATIENCE) == 0


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Host, Host]]:
    """The host that founds a cluster alone, and one that can join it."""
    members = {"n1": free_address(), "n2": free_address()}
    with ExitStack() as cleanup:
        first = Host(tmp_path / "n1", {"n1": members["n1"]}, cleanup)
        second = Host(tmp_path / "n2", members, cleanup)
        yield first, second
    print(first.log(), second.log(), sep="\n----\n")  # pytest shows it after a failure


@both_frameworks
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
    assert second.post()[0] == 503
    assert first.sell() == 2

    # An edit restarts the leader, which hands over. The new view forwards its command.
    views = first.folder / framework.views
    with first.replacing_its_process():
        views.write_text(views.read_text().replace('apply(b"1").result(timeout=10)', 'call(b"1")'))
    assert "received leadership transfer request" in second.log()
    assert first.sell() == 3

    with first.client() as client:
        if client.wait_for_leader(PATIENCE)[1] != "n2":
            client.leadership_transfer("n2")
    assert second.sell() == 4
    assert first.sell() == 5
    with second.replacing_its_process():
        production.send_signal(signal.SIGHUP)  # a new worker starts while the old one still runs
    second.wait_for_log("starting leadership transfer")
    assert first.sell() == 6

    stop(production)
    stop(development)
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


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="uWSGI cannot be built for it")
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
