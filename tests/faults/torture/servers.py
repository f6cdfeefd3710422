"""Start, pause, kill and query the server processes of the torture test."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from enum import IntEnum
from pathlib import Path
from typing import Any

from benchmarks.systems import REFERENCE, prepare
from examples.ports import free_address
from raft import NotAppliedError, RaftError
from raft.client import RaftClient
from raft.shared import Shared, VersionError
from tests.faults.torture.links import Links
from tests.faults.torture.member import ANSWER_SECONDS, Settings, socket_of

ROOT = Path(__file__).resolve().parents[3]
PYTHON = (sys.executable, "-m", "tests.faults.torture.member")
SOURCE = Path(__file__).with_name("faulty_disk.c")
START_SECONDS = 60.0  # on a busy machine; no disk hangs then
STOP_SECONDS = 90.0
ASK_SECONDS = 4.0  # for any answer; a member takes no longer over a command
WATCH_SECONDS = 0.05  # between two looks at a server
FRESH_SECONDS = 0.5  # for which a look counts
POLL_SECONDS = 0.05
STALL_SECONDS = 0.25  # late by more, this process has stood still, and others may have


class TortureError(Exception):
    """The bench itself cannot go on, or found something; the message says what."""


class Disk(IntEnum):
    """How a server's disk fails; the numbers are those of `faulty_disk.c`."""

    FINE = 0
    SYNC_FAILS = 1
    SYNC_HANGS = 2
    ALMOST_FULL = 3
    FULL = 4


class NothingSentError(Exception):
    """The order never left: it has certainly no effect."""


class NoAnswerError(Exception):
    """The order left, and nobody knows what became of it."""


class Line:
    """One client's connection to one server; dialed when it is needed."""

    READ_METHOD = "read_barrier"

    def __init__(self, server: ServerProcess) -> None:
        self._server = server
        self._socket: socket.socket | None = None
        self._file: Any = None

    def ask(self, order: dict[str, Any], seconds: float = ASK_SECONDS) -> dict[str, Any]:
        """Return the answer to an order."""
        if self._socket is None:
            port = self._server.client_port
            if port is None:
                raise NothingSentError(f"{self._server.id} is down")
            try:
                self._socket = socket.create_connection(("127.0.0.1", port), seconds)
            except OSError as error:
                raise NothingSentError(str(error)) from error
            self._file = self._socket.makefile("rb")
        try:
            self._socket.settimeout(seconds)
            self._socket.sendall(json.dumps(order).encode() + b"\n")
            line = self._file.readline()
            if not line:
                raise ConnectionError("closed")
            answer: dict[str, Any] = json.loads(line)
            return answer
        except OSError as error:
            self.hang_up()
            raise NoAnswerError(str(error)) from error

    def hang_up(self) -> None:
        """Close the connection; the next order dials anew."""
        if self._socket is not None:
            self._file.close()
            self._socket.close()
        self._socket = None


class SocketLine:
    """The way of programs on a server's own host. All clients share it.

    The server may be any: it forwards commands to the leader. One whose process ends is asked again
    when it is back, and the command counts once.
    """

    READ_METHOD = "query"

    def __init__(self, folder: Path) -> None:
        self._client = RaftClient(socket_of(folder))

    def ask(self, order: dict[str, Any]) -> dict[str, Any]:
        """Return the answer to an order, as a member gives it."""
        try:
            return {"ok": self._do(order)}
        except NotAppliedError as error:
            return {"refused": repr(error)}
        except (RaftError, TimeoutError) as error:
            return {"unknown": repr(error)}

    def _do(self, order: dict[str, Any]) -> Any:
        if order["do"] == "read":
            return self._client.query(order["key"].encode(), ANSWER_SECONDS)
        expected = [order["expected"]] if order["do"] == "cas" else []
        command = json.dumps([order["key"], order["value"], *expected]).encode()
        return self._client.call(command, ANSWER_SECONDS, operation_id=order["value"])

    def hang_up(self) -> None:
        """Close the connection for all."""
        self._client.close()


class DictLine(SocketLine):
    """The way to a shared dict. Compare-and-set is by versions: no value comes twice."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._dict = Shared(self._client, timeout=ANSWER_SECONDS).dict("registers")

    def _do(self, order: dict[str, Any]) -> Any:
        key, version = order["key"], None
        if order["do"] != "write":
            entry = self._dict.entry(key)
            value, version = (None, 0) if entry is None else (entry.value, entry.version)
            if order["do"] == "read":
                return value
            if value != order["expected"]:
                return False
        try:
            self._dict.set(key, order["value"], if_version=version)
        except VersionError:
            return False
        return True


class ServerProcess:
    """One server: its folder always, and a process while it is up."""

    def __init__(self, settings: Settings, command: Sequence[str], library: Path) -> None:
        self.id = settings.id
        self.folder = Path(settings.folder)
        self.is_go = command != PYTHON
        self.client_port: int | None = None
        self.address = socket_of(self.folder)
        self.tcp_address = settings.tcp_address
        self.socket = (DictLine if settings.has_parts else SocketLine)(self.folder)
        self.line: Callable[[], Line | SocketLine] = lambda: (
            DictLine(self.folder) if settings.has_parts else Line(self)
        )
        self.disk = Disk.FINE
        self.starts = 0
        self.unsure = 0  # orders that may have had an effect or not
        self.status: dict[str, Any] = {}
        self.seen_at = 0.0
        self.version = settings.version  # of the program at the next start
        self.release = settings.release  # likewise
        self._command, self._settings = command, settings
        self._log = self.folder.with_suffix(".log")
        self._switch = self.folder.with_suffix(".disk")
        self._switch.write_bytes(bytes([Disk.FINE]))
        self._environment = os.environ | {
            "PYTHONPATH": str(ROOT),
            "LD_PRELOAD": str(library),
            "FAULTY_DISK": str(self._switch),
        }
        self._process: subprocess.Popen[str] | None = None

    def __str__(self) -> str:
        return self.id

    def settings(self) -> Settings:
        """Return the settings of the next start."""
        return replace(self._settings, version=self.version, release=self.release)

    def start(self) -> bool:
        """Start a process if there is none; False when it did not come up."""
        if self._process is not None:
            if self._process.poll() is None:
                return True
            self.kill()
        self.starts += 1
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                [*self._command, json.dumps(asdict(self.settings()))],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                cwd=ROOT,
                env=self._environment,
            )
        self._process = process
        assert process.stdout is not None
        # A process that hangs in its start is ended, which ends the wait for its line.
        timer = threading.Timer(START_SECONDS, process.kill)
        timer.start()
        line = process.stdout.readline()
        timer.cancel()
        self.client_port = int(line) if line else None
        return bool(line)

    def stop(self) -> None:
        """Shut the server down cleanly, and wait until its process has exited."""
        if self._process is not None:
            self.resume()
            self.note("asked to stop")
            assert self._process.stdin is not None
            self._process.stdin.close()
            try:
                self._process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                raise TortureError(f"{self} did not stop:\n{self.tail()}") from None
        self.kill()

    def kill(self) -> None:
        """End the process at once, as a crash would."""
        process, self._process, self.client_port = self._process, None, None
        self.status = {}
        if process is None:
            return
        self.note("killed")
        process.kill()
        process.wait()
        for stream in (process.stdin, process.stdout):
            assert stream is not None
            stream.close()

    def pause(self) -> None:
        """Stop the process where it stands."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Let a stopped process go on."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self._process.poll() is None:
            self.note(number.name)
            self._process.send_signal(number)

    def set_disk(self, disk: Disk) -> None:
        """Have the disk fail from now on, or work again."""
        self.disk = disk
        with self._switch.open("r+b") as switch:
            switch.write(bytes([disk]))

    def wipe(self) -> None:
        """Lose everything: the folder of a process that is down."""
        self.note("emptied")
        shutil.rmtree(self.folder, ignore_errors=True)

    def copy_folder(self) -> Path:
        """Return a copy of the folder of a process that is down."""
        copy = self.folder.with_suffix(".copy")
        shutil.rmtree(copy, ignore_errors=True)
        return shutil.copytree(self.folder, copy)

    def put_back(self, copy: Path) -> None:
        """Have an older copy in place of the folder of a process that is down."""
        self.note("set back to an older copy")
        shutil.rmtree(self.folder)
        copy.rename(self.folder)

    def is_leader(self) -> bool:
        """Tell whether the server said a moment ago that it leads."""
        fresh = time.monotonic() - self.seen_at < FRESH_SECONDS
        return fresh and self.status.get("state") == "Leader"

    def is_follower(self) -> bool:
        """Return True if the server reported a moment ago that it is a follower."""
        is_fresh = time.monotonic() - self.seen_at < FRESH_SECONDS
        return is_fresh and self.status.get("state") == "Follower"

    def ask(self, order: dict[str, Any]) -> dict[str, Any]:
        """Give one order on a connection of its own; the answer is empty when there is none."""
        line = Line(self)
        answer = {}
        try:
            answer = line.ask(order)
        except NothingSentError, NoAnswerError:
            pass
        finally:
            line.hang_up()
        self.unsure += not answer.keys() & {"ok", "refused"}
        self.note(f"{order} -> {str(answer)[:200]}")
        return answer

    def note(self, text: str) -> None:
        """Write into the server's log what is done to it."""
        with self._log.open("a") as log:
            log.write(f"{datetime.now().isoformat(' ', 'milliseconds')} BENCH {text}\n")

    def times_logged(self, text: str) -> int:
        """Return how often the log says something."""
        return self.log().count(text)

    def installs(self) -> int:
        """Return how many snapshots of leaders it has taken in."""
        return self.times_logged(
            "Installed remote snapshot" if self.is_go else "installed snapshot"
        )

    def log(self) -> str:
        """Return what the server has logged."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def tail(self) -> str:
        """Return the end of the log."""
        return self.log()[-3000:]


class World:
    """All servers, the links between them, and who leads; use it with `with`."""

    def __init__(
        self,
        kinds: str,
        folder: Path,
        timeout: float,
        *,
        reads_are_stale: bool = False,
        has_parts: bool = False,
        has_bank: bool = False,
        record: Path | None = None,
        release: str = "",
        has_slow_snapshots: bool = False,
        bug: str = "",
    ) -> None:
        """Prepare one server for each letter of `kinds`: `g` for Go, or `p` for Python."""
        library = build_faulty_disk(folder)
        self.has_go = "g" in kinds
        commands: dict[str, tuple[str, ...]] = {"p": PYTHON}
        if self.has_go:
            commands["g"] = (*prepare(REFERENCE, folder).command, "--torture")
        binds = {f"n{number + 1}": free_address() for number in range(len(kinds))}
        self.links = Links(binds, record)
        self.servers = {}
        for number, ((name, bind), kind) in enumerate(zip(binds.items(), kinds, strict=True)):
            settings = Settings(
                name,
                str(folder / name),
                bind,
                self.links.ports[name],
                timeout,
                reads_are_stale,
                number % 4 in (1, 2),  # where kinds alternate, some of each
                self.has_go,
                has_parts,
                has_bank=has_bank,
                release=release,
                has_slow_snapshots=has_slow_snapshots,
                tcp_address=f"tcp://{free_address()}" if has_slow_snapshots else "",
                bug=bug,
            )
            self.servers[name] = ServerProcess(settings, commands[kind], library)
        self.looks = self.looks_with_leader = 0
        self.terms: set[int] = set()  # that had a leader
        self.stalled = 0.0  # seconds in which the machine ran no thread of the bench
        self._ended = threading.Event()
        self._watchers = [
            threading.Thread(target=self._watch, args=[server], daemon=True)
            for server in self.servers.values()
        ]
        self._watchers.append(threading.Thread(target=self._count_leaders, daemon=True))

    def __enter__(self) -> World:
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for server in self.servers.values():
            server.resume()
            server.kill()
            server.socket.hang_up()
        self.links.__exit__()

    def begin(self) -> None:
        """Start all servers as one cluster."""
        for server in self.servers.values():
            if not server.start():
                raise TortureError(f"{server} did not start:\n{server.tail()}")
        next(iter(self.servers.values())).ask({"do": "bootstrap", "servers": list(self.servers)})
        for watcher in self._watchers:
            watcher.start()

    def leader(self) -> ServerProcess | None:
        """Return the server that claims to lead, of the highest term."""
        claiming = [server for server in self.servers.values() if server.is_leader()]
        return max(claiming, key=lambda server: server.status.get("term", 0), default=None)

    def wait_for(self, what: str, predicate: Callable[[], Any], seconds: float) -> Any:
        """Return the predicate's first true value."""
        give_up = time.monotonic() + seconds
        pause = threading.Event()
        while not (found := predicate()):
            if time.monotonic() > give_up:
                states = {s.id: s.status for s in self.servers.values()}
                load = os.getloadavg()[0]  # high: perhaps the machine was too slow
                raise TortureError(
                    f"waited {seconds:.0f} s in vain for {what}, load {load:.0f}: {states}"
                )
            pause.wait(POLL_SECONDS)
        return found

    def _watch(self, server: ServerProcess) -> None:
        line = Line(server)
        while not self._ended.wait(WATCH_SECONDS):
            try:
                status = line.ask({"do": "status"}, FRESH_SECONDS).get("ok")
            except NothingSentError, NoAnswerError:
                continue
            if status is not None:
                server.status, server.seen_at = status, time.monotonic()
        line.hang_up()

    def _count_leaders(self) -> None:
        due = time.monotonic() + WATCH_SECONDS
        while not self._ended.wait(WATCH_SECONDS):
            late = time.monotonic() - due
            self.stalled += late if late > STALL_SECONDS else 0.0
            due = time.monotonic() + WATCH_SECONDS
            leader = self.leader()
            self.looks += 1
            if leader is not None:
                self.looks_with_leader += 1
                self.terms.add(leader.status.get("term", 0))


def build_faulty_disk(folder: Path) -> Path:
    """Compile the library that makes disks fail; the bench is nothing without it."""
    library = folder / "faulty_disk.so"
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise TortureError("a C compiler is needed for failing disks: install gcc")
    subprocess.run(
        [compiler, "-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o", library, SOURCE, "-ldl"],
        check=True,
    )
    return library
