"""The scene and the ways in for the rows on recovery and bootstrap in test_operator_mistakes.py."""

import json
import shutil
import sys
import threading
from contextlib import ExitStack, contextmanager, redirect_stderr
from http.server import BaseHTTPRequestHandler, HTTPServer
from io import StringIO

import pytest

from examples.ports import free_address
from raft import RaftError
from raft.cli.main import main
from raft.hosting.inspection import inspect_data_directory
from raft.hosting.node_start import start_node
from raft.testing.cluster import wait_for
from raft.transport.listening import split_address
from tests.integration.cli.hosts import REPAIR_ARGUMENTS, REPAIR_SCRIPT, TIMEOUT, WAIT_TIMEOUT

ALL = "n1", "n2", "n3"
_TIMEOUTS = "heartbeat_timeout", "election_timeout", "leader_lease_timeout"


class Hosts:
    """Three hosts with a secret, which run what `raft serve` does. The operator works on n1."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self._patch = stack.enter_context(pytest.MonkeyPatch.context())
        self._patch.chdir(folder)
        self._patch.syspath_prepend(folder)
        self.members = {name: free_address() for name in ALL}
        self.nodes, self.rows, self.uses_tls = {}, [], False
        for name in "secret", "other":
            (folder / name).touch(0o600)
            (folder / name).write_text(name * 10)

    def log_in(self, name, **changes):
        variables = {
            "RAFT_APP": "tests.integration.cli.hosts:Ledger",
            "RAFT_CONFIG": " ".join(f"{each}={2 * TIMEOUT}" for each in _TIMEOUTS),
            "HOST": name,
            "FOLDER": str(self.folder / changes.pop("FOLDER", name)),
            "MEMBERS": ",".join(map("=".join, self.members.items())),
            "SECRET_FILE": "" if self.uses_tls else "secret",
            "RAFT_TLS": f"ours/servers/{name}" if self.uses_tls else "",
        }
        for variable, value in (variables | changes).items():
            self._patch.setenv(variable, value)

    def start(self, *names):
        for name in names:
            self.log_in(name)
            self.nodes[name] = self._stack.enter_context(start_node(None))

    def write(self, name):
        self.rows.append(f"row {len(self.rows)}")
        self.nodes[name].call(self.rows[-1].encode(), WAIT_TIMEOUT)

    def form(self):
        self.start(*self.members)
        self.write("n1")
        for name, node in self.nodes.items():
            records = node._core.incarnations.records_for_rollback_check
            wait_for(lambda: name == "n1" or records("n1"), WAIT_TIMEOUT)  # noqa: B023 - called at once
            node.query(b"", WAIT_TIMEOUT)

    def stop(self, *names):
        for future in [self.nodes.pop(name).shutdown() for name in names]:
            future.result(WAIT_TIMEOUT)
        if len(self.nodes) == 1:
            wait_for(
                lambda: not any(i.leader_with_id()[1] for i in self.nodes.values()), WAIT_TIMEOUT
            )

    def lose(self, *names):
        self.stop(*names)
        for name in names:
            shutil.rmtree(name)

    def use_tls(self):
        self.uses_tls = True
        for authority in "ours", "theirs":
            assert main(["certificates", "create", authority]) == 0
            assert main(["certificates", "issue", authority, *ALL]) == 0

    def serve_http(self, name):
        """Give a lost server's address to an unrelated program."""
        address = split_address(self.members[name])
        server = self._stack.enter_context(HTTPServer(address, _BadRequest))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self._stack.callback(server.shutdown)

    def relist(self, name):
        self.members[name] = free_address()

    def unlist(self, *names):
        self.members = {name: i for name, i in self.members.items() if name not in names}

    def repair(self, name, action, *peers):
        assert self.run_script(action, peers, name) == ""

    def _save_peers(self, peers):
        """Write peers.json. Each peer is an id, or ID=ADDRESS."""
        parts = [each.partition("=") for each in peers]
        listed = [{"id": name, "address": given or self.members[name]} for name, _, given in parts]
        (self.folder / "peers.json").write_text(json.dumps(listed))

    def run_script(self, action, peers, name="n1", **variables):
        self.log_in(name, **variables)
        self._save_peers(peers)
        self._patch.setattr(sys, "argv", ["repair.py", *REPAIR_ARGUMENTS[action]])
        try:
            exec(REPAIR_SCRIPT, {})
        except RaftError as error:
            return str(error)
        return ""

    def run_command(self, peers, **variables):
        self.log_in("n1", **variables)
        self._save_peers(peers)
        with redirect_stderr(StringIO()) as errors:
            status = main(["recover", "--yes", "--peers", "peers.json"])
        return f"status {status}: {errors.getvalue()}" if status else ""

    def state(self):
        folders = [path for path in self.folder.glob("n?") if path.name not in self.nodes]
        copies = list(self.folder.glob("*/before-recovery-*"))
        return {path: inspect_data_directory(path) for path in folders}, copies

    def outcome(self):
        """Start the servers that have a folder, and return the voters if n1 has every write."""
        self.unlist(*(name for name in ALL if not (self.folder / name).exists()))  # saves a wait
        self.start(*(i.name for i in self.folder.glob("n?") if i.name not in self.nodes))
        if "n1" not in self.nodes:
            return "n1 is empty"
        voters = [each.id for each in self.nodes["n1"].get_configuration().result().voters()]
        own = self.nodes["n1"].cluster_id()
        if 2 * sum(node.cluster_id() == own for node in self.nodes.values()) <= len(voters):
            return "no majority"
        self.write("n1")
        assert self.nodes["n1"].query(b"", WAIT_TIMEOUT) == self.rows
        return " ".join(voters)


class _BadRequest(BaseHTTPRequestHandler):
    def handle(self):
        self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")


def hosts_after(steps):
    """Return the scene after calls of `Hosts`, which are written as "form, lose n2 n3"."""

    @contextmanager
    def build(folder):
        with ExitStack() as stack:
            hosts = Hosts(folder, stack)
            for method, *arguments in filter(None, map(str.split, steps.split(","))):
                getattr(hosts, method)(*arguments)
            yield hosts

    return build


def recover(*peers, **variables):
    return {
        "command": lambda hosts: hosts.run_command(peers, **variables),
        "script": lambda hosts: hosts.run_script("recover", peers, **variables),
    }


def bootstrap(*peers, **variables):
    return {"script": lambda hosts: hosts.run_script("bootstrap", peers, **variables)}
