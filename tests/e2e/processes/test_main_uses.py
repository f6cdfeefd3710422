"""Follow docs/servers.md in new Flask and Django projects: a view, a new server and a recovery."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.e2e.processes.manual_hosts import Section
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host

pytestmark = pytest.mark.timeout(180)

PAGE = (ROOT / "docs/servers.md").read_text()
PROGRAMS = dict(re.findall(r"```python\n# (\S+\.py)\n(.*?)```", PAGE, re.DOTALL))
ENVIRONMENT = os.environ | {"PYTHONPATH": str(ROOT)}


def printed(command):
    """Return the arguments of Python for a command that the page prints."""
    assert f"`{command}" in PAGE
    return command.split() if command.startswith("manage.py") else ["-m", *command.split()]


class Project:
    """The page's programs, and the hosts that run them."""

    def __init__(self, folder, cleanup):
        self.folder, self._cleanup = folder, cleanup
        self.addresses = {f"n{number}": free_address() for number in range(1, 5)}
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text("5e" * 32)

    def save(self, *names):
        for name in names:
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(PROGRAMS[name])

    def run(self, *arguments, environment=ENVIRONMENT, status=0):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start(self, name, members=("n1", "n2", "n3")):
        """Start a node with the variables of docs/install.md, adapted to this machine."""
        words = shlex.split(Section("install.md", "Install").code("RAFT_APP="))
        local = {
            "HOST": name,
            "MEMBERS": ",".join(f"{each}={self.addresses[each]}" for each in members),
            "FOLDER": str(self.folder / name),
            "SECRET_FILE": str(self.folder / "secret"),
            "RAFT_SOCKET": f"unix://{self.folder}/{name}.sock",
        }
        variables = {key: local.get(key, text) for key, text in (w.split("=", 1) for w in words)}
        host = Host(self.folder, name, command=self.serve, **variables)
        self._cleanup.callback(host.kill)
        host.until(RaftClient.stats, "its start")
        return host

    def sell_on(self, host):
        host.until(RaftClient.is_ready, "readiness")
        return int(self.run(*self.sell, environment=host.environment).splitlines()[-1])

    def add(self, voter, name):
        said = self.run(*self.add_server, name, self.addresses[name], environment=voter.environment)
        assert f"{name} is a voter." in said
        with RaftClient(voter.address) as client:
            client.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
            assert client.get_configuration().has_vote(name)


class FlaskProject(Project):
    serve, test = printed("raft serve"), printed("pytest")
    add_server = printed("flask --app commands add-server")
    repair = printed("flask --app commands repair")
    sell = "-c", "from web import app; print(app.test_client().post('/sell').text)"
    success = "1 passed"

    def create(self):
        self.save("shop.py", "web.py", "conftest.py", "test_web.py", "operations.py", "commands.py")


class DjangoProject(Project):
    serve, test = printed("manage.py raft serve"), printed("manage.py test")
    add_server, repair = printed("manage.py add_server"), printed("manage.py repair")
    sell = (
        *("manage.py", "shell", "-c"),
        "from django.test import Client;"
        " print(Client(SERVER_NAME='localhost').post('/sell').content.decode())",
    )
    success = "Ran 1 test"

    def create(self):
        self.run("-m", "django", "startproject", "mysite", ".")
        self.run("manage.py", "startapp", "sales")
        self.save("shop.py", "operations.py", *(name for name in PROGRAMS if "/" in name))
        (settings,) = re.findall(r"```\n(INSTALLED_APPS = .*?)```", PAGE, re.DOTALL)
        with (self.folder / "mysite/settings.py").open("a") as file:
            file.write('INSTALLED_APPS += ["sales"]\n' + settings.replace("= [..., ", "+= ["))


@pytest.fixture(params=[FlaskProject, DjangoProject], ids=["flask", "django"])
def project(request):
    with TemporaryDirectory() as folder, ExitStack() as cleanup:  # short enough for socket files
        project = request.param(Path(folder), cleanup)
        project.create()
        yield project


@pytest.mark.full(keep=1)
def test_the_test_of_the_view_passes(project):
    assert project.success in project.run(*project.test)


@pytest.mark.full(keep=1)
def test_a_cluster_grows_loses_its_majority_and_recovers_with_its_sales(project):
    n1, n2, n3 = map(project.start, ["n1", "n2", "n3"])
    assert [project.sell_on(host) for host in (n1, n2, n3)] == [1, 2, 3]
    n4 = project.start("n4", project.addresses)
    project.add(n2, "n4")
    assert [project.sell_on(host) for host in (n4, n1)] == [4, 5]

    for host in n2, n3, n4:
        host.kill()
        shutil.rmtree(project.folder / host.name)
    n1.stop()
    refusal = project.run(*project.repair, "--bootstrap", environment=n1.environment, status=1)
    assert "call recover_cluster here" in refusal
    project.run(*project.repair, environment=n1.environment)
    assert (project.folder / "n1/before-recovery-1").is_dir()

    n1 = project.start("n1")
    assert project.sell_on(n1) == 6
    n2 = project.start("n2")
    project.add(n1, "n2")
    assert project.sell_on(n2) == 7


@pytest.mark.full
def test_the_repair_command_begins_an_empty_cluster(project):
    host = project.start("n1")
    host.stop()

    project.run(*project.repair, "--bootstrap", environment=host.environment)

    assert project.sell_on(project.start("n1")) == 1
