"""Runs a key-value server in the style of hraftd as processes, with a ledger of its writes.

The program is one file. It builds its node itself, reads its machine's object, and has no signal
handler. Each host has its own code, packages and data.
"""

import json
import os
import signal
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, Self

from examples.ports import free_address
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Process, wait_for

_MACHINE = """
import json
{imports}

class Store:
    def __init__(self):
        self.data = dict()

    def apply(self, log):
        key, value = json.loads(log.data)
        self.data[key] = {value}

    def snapshot(self):
        {snapshot}

    def restore(self, reader):
        {restore}
"""
_SERVER = """
import json, logging, os, signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import raft
from raft.backup import restore_backup, save_backup
from raftsqlite import SQLiteStore


class Views(BaseHTTPRequestHandler):
    def do_GET(self):
        facts = dict(leads=node.state() is raft.RaftState.LEADER, ready=node.is_ready())
        self.answer(200, dict(facts, data=dict(store.data), stats=node.stats(), page={page!r}))

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        try:
            if self.path == "/key":
                node.apply(body, within=1).result()
            elif self.path == "/backup":
                save_backup(node, json.loads(body))
            elif self.path == "/restore":
                restore_backup(node, json.loads(body))
            else:
                getattr(node, self.path[1:])(*json.loads(body)).result(15)
            self.answer(200, "")
        except (raft.RaftError, TimeoutError) as error:
            self.answer(503, str(error))

    def answer(self, status, value):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_):
        pass


def main():
    global node, store
    logging.basicConfig(level=logging.INFO)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    name, address, port, founders = json.loads(os.environ["KV"])
    timeouts = dict(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3)
    store, config = Store(), raft.Config(name, **timeouts{config})
    if {open_node}:
        node = raft.open_node("data", store, name, founders, config=config)
    else:
        snapshots, logs = raft.FileSnapshotStore("data"), SQLiteStore("data/raft.db")
        if name in founders and not raft.has_existing_state(logs, logs, snapshots):
            servers = raft.Configuration([raft.Server(*each) for each in founders.items()])
            raft.bootstrap_cluster(config, logs, logs, snapshots, servers)
        node = raft.Raft(config, store, logs, logs, snapshots, raft.TCPTransport(address))
    ThreadingHTTPServer(("127.0.0.1", port), Views).serve_forever()


if __name__ == "__main__":
    main()
"""
_SCRIPT = """
import json, os
import raft
from kv import Store
from raftsqlite import SQLiteStore

name, address, *_ = json.loads(os.environ["KV"])
snapshots, logs = raft.FileSnapshotStore("data"), SQLiteStore("data/raft.db")
config, stores = raft.Config(name), (logs, logs, snapshots)
members = raft.Configuration([raft.Server(name, address)])
"""
_DEFAULTS = {
    "imports": "",
    "value": "value",
    "snapshot": "return json.dumps(self.data).encode()",
    "restore": "self.data = json.load(reader)",
    "page": "1",
    "config": "",
    "open_node": False,
}
_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class KeyValueHosts:
    """The hosts n1, n2 and so on. A method without names concerns all that apply."""

    def __init__(
        self, folder: Path, voters: int = 1, *, spare: int = 0, one_file: bool = True, **code: Any
    ) -> None:
        """`code` replaces parts of the program: see `_DEFAULTS`."""
        self.folder, self._one_file, self._code = folder, one_file, _DEFAULTS | code
        self.names = [f"n{number + 1}" for number in range(voters + spare)]
        self.voters = self.names[:voters]
        self.addresses = {name: free_address() for name in self.names}
        self._sites = {name: free_address() for name in self.names}
        self.ledger: dict[str, int] = {}
        self.running: dict[str, Process] = {}
        self.install()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(signal.SIGKILL)

    def write(self, name: str, path: str, text: str) -> None:
        file = self.folder / name / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def install(self, *names: str, **changes: Any) -> None:
        machine, server = (each.format(**self._code | changes) for each in (_MACHINE, _SERVER))
        for name in names or self.names:
            if not self._one_file:
                self.write(name, "store.py", machine)
            head = machine if self._one_file else "from store import Store\n"
            self.write(name, "kv.py", head + server)

    def install_package(self, version: str) -> None:
        """Install or upgrade the package `webkit`."""
        for name in self.names:
            self.write(name, "site-packages/webkit/__init__.py", f"VERSION = {version!r}\n")
            info = self.folder / name / f"site-packages/webkit-{version}.dist-info"
            for old in info.parent.glob("*.dist-info"):
                old.rename(info)
            info.mkdir(exist_ok=True)
            (info / "RECORD").write_text("webkit/__init__.py,,\n")

    def launch(self, name: str, file: str = "kv.py", **variables: str) -> Process:
        """Run a program on a host, and do not wait for it."""
        founders = {each: self.addresses[each] for each in self.voters}
        port = int(self._sites[name].rpartition(":")[2])
        environment = os.environ | {
            "KV": json.dumps([name, self.addresses[name], port, founders]),
            "PYTHONPATH": os.pathsep.join([f"{self.folder}/{name}/site-packages", str(ROOT)]),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        return Process(self.folder / name, name, [file], environment | variables)

    def start(self, *names: str, **variables: str) -> None:
        """Start the programs, and wait until they answer over HTTP."""
        started = {name: self.launch(name, **variables) for name in names or self.voters}
        self.running |= started
        for name, process in started.items():
            process.wait_for(lambda name=name: self.get(name), "an answer")  # type: ignore[misc]

    def stop(self, number: int = signal.SIGTERM, *names: str) -> list[int]:
        """Send a signal to all these hosts at once, and return their exit statuses."""
        stopping = [self.running.pop(name) for name in names or list(self.running)]
        for each in stopping:
            each.process.send_signal(number)
        return [each.wait() for each in stopping]

    def run_script(self, name: str, line: str, **variables: str) -> tuple[int, str]:
        """Run a line that uses `config`, `stores` and `members`. Return its status and output."""
        self.write(name, "script.py", _SCRIPT + line)
        script = self.launch(name, "script.py", **variables)
        return script.wait(), script.output()

    def request(self, name: str, path: str = "/", body: object = None) -> tuple[int, Any]:
        data = None if body is None else json.dumps(body).encode()
        try:
            with _opener.open(f"http://{self._sites[name]}{path}", data, WAIT_TIMEOUT) as answer:
                return 200, json.load(answer)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)
        except OSError, ValueError:
            return 0, {}

    def get(self, name: str) -> Any:
        return self.request(name)[1]

    def post(self, path: str, body: object) -> str:
        """Repeat a request until the leader has served it, and return that host."""

        def attempt() -> str | None:
            leaders = (name for name in self.running if self.get(name).get("leads"))
            return next((i for i in leaders if self.request(i, path, body)[0] == 200), None)

        return wait_for(attempt, f"a leader that serves {path}")

    def put(self, count: int = 1) -> str:
        """Write new keys, and return the host that has served the last."""
        for value in range(len(self.ledger) + 1, len(self.ledger) + 1 + count):
            leader = self.post("/key", [f"k{value}", value])
            self.ledger[f"k{value}"] = value
        return leader

    def wait_for_data(self, data: dict[str, int] | None = None) -> None:
        """Wait until each host's object has exactly this data, which defaults to the ledger."""
        wanted = self.ledger if data is None else data
        for name, process in self.running.items():
            process.wait_for(
                lambda name=name: self.get(name).get("data") == wanted,  # type: ignore[misc]
                "the acknowledged writes",
            )
