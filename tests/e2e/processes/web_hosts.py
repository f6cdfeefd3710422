"""Hosts that run the embedded node of docs/embedded.md, as printed, in a web server."""

import http.client
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.support.hosts import ROOT, WAIT_TIMEOUT, wait_for

GUIDE = "".join((ROOT / "docs" / page).read_text() for page in ("servers.md", "embedded.md"))
BIN = Path(sys.executable).parent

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
    printed("flask --app commands add-server"),
    "app.py",
)
DJANGO = Framework(
    printed("manage.py runserver") + " {address}",
    printed("gunicorn --workers 1 --threads 8 mysite.wsgi") + " --bind {address}",
    printed("manage.py add_server"),
    "sales/views.py",
)
both_frameworks = pytest.mark.parametrize("framework", [FLASK, DJANGO], ids=["flask", "django"])


class Host:
    """One host with a copy of the guide's programs. Its web servers write to the file `log`."""

    def __init__(self, folder: Path, members: dict[str, str], cleanup: ExitStack) -> None:
        self.folder, self.id, self._cleanup = folder, folder.name, cleanup
        self.raft_address, self._address = members[self.id], free_address()
        self.environment = {
            "HOST": self.id,
            "MEMBERS": ",".join(map("=".join, members.items())),
            "FOLDER": str(folder / "data" / self.id),
            "HOME": str(folder),  # gunicorn keeps a socket there
            "PYTHONPATH": str(ROOT),
        }
        files = dict(re.findall(r"```python\n# (\S+\.py)\n(.*?)```", GUIDE, re.DOTALL))
        files |= DJANGO_FILES | {"log": ""}
        (settings,) = re.findall(r"```\n(INSTALLED_APPS = .*?)```", GUIDE, re.DOTALL)
        settings = "import os\n" + settings.replace("..., ", "")
        settings += printed('RAFT_SOCKET = os.environ.get("RAFT_SOCKET", "data/raft.sock")')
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
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._cleanup.callback(kill_with_children, process)
        return process

    def run(self, command: str) -> None:
        assert self.start(command).wait(WAIT_TIMEOUT) == 0, self.log()

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def wait_for_log(self, text: str, count: int = 1) -> None:
        wait_for(lambda: self.log().count(text) >= count, f"{text!r} in the log")

    @contextmanager
    def replacing_its_process(self) -> Iterator[None]:
        """After the block, wait until another process has opened the node's folder."""
        lock = self.folder / f"data/{self.id}/raft.db.lock"
        owner = lock.read_text()
        yield
        wait_for(lambda: lock.read_text() != owner, "the next process")

    def client(self) -> RaftClient:
        return RaftClient(self.folder / "data/raft.sock")

    def post(self, query: str = "") -> tuple[int, bytes]:
        return self.request(f"/sell?{query}", b"")

    def request(self, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Request a view once. Return the status, which is 0 without an answer, and the body."""
        try:
            with urllib.request.urlopen(
                f"http://{self._address}{path}", body, WAIT_TIMEOUT
            ) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()
        except OSError, http.client.HTTPException:
            return 0, b""

    def sell(self) -> int:
        """Sell one as soon as the view accepts it, and return the total."""
        return int(wait_for(lambda: (got := self.post())[0] == 200 and got[1], "a sale"))

    def check_health(self) -> None:
        with self.client() as client:
            wait_for(lambda: client.explain() == [], f"no findings on {self.id}")
        assert "Traceback" not in self.log()


def kill_with_children(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    assert process.wait(WAIT_TIMEOUT) == 0
