"""`Service` adapters for the other systems that `benchmarks.compare` tests."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from benchmarks import systems
from benchmarks.compare_service import (
    LocalReadRaftService,
    RaftService,
    Service,
    require_package,
    retry,
    version_of,
)
from benchmarks.systems import MissingError
from examples.kv.tour import free_address
from tests.e2e.processes.hosts import PATIENCE


def _prepare_postgres(folder: Path) -> tuple[list[str], str]:
    """Create a database, and return the command that serves it and its URL."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/bin"))
    user = []
    if os.geteuid() == 0:  # Postgres refuses to run as root
        user = ["runuser", "-u", "postgres", "--"]
        shutil.chown(folder, "postgres")
        folder.parent.chmod(0o755)
    data = str(folder / "data")
    make = [*user, str(programs / "initdb"), "-U", "bench", "-A", "trust", "-D", data]
    subprocess.run(make, check=True, capture_output=True)
    host, _, port = free_address().rpartition(":")
    run = [*user, str(programs / "postgres"), "-D", data, "-h", host, "-p", port, "-k", str(folder)]
    return run, f"postgres://bench@{host}:{port}/postgres"


def _etcd_commands(folder: Path) -> list[list[str]]:
    peers = {f"n{number}": f"http://{free_address()}" for number in range(3)}
    clients = {name: f"http://{free_address()}" for name in peers}
    cluster = ",".join(f"{name}={url}" for name, url in peers.items())
    options = (
        "--name {0} --data-dir {1}/{0} --listen-client-urls {2} --advertise-client-urls {2}"
        " --listen-peer-urls {3} --initial-advertise-peer-urls {3} --initial-cluster {4}"
    )
    return [
        ["etcd", *options.format(name, folder, clients[name], peers[name], cluster).split()]
        for name in peers
    ]


class Redis(Service):
    """A primary and a replica with default settings."""

    lock = "redis"
    options: tuple[str, ...] = ()

    def start(self) -> str:
        version, redis = version_of("redis-server"), require_package("redis")
        follow: list[str] = []
        for name in ("primary", "replica"):
            (self.folder / name).mkdir()
            host, port = free_address().split(":")
            place = ["--bind", host, "--port", port, "--dir", name, "--logfile", "log"]
            self.servers.append(self.spawn("redis-server", *place, *self.options, *follow))
            self.addresses.append(f"redis://{host}:{port}")
            follow = ["--replicaof", host, port]
        self._primary, self._replica = map(redis.Redis.from_url, self.addresses)
        retry(lambda: self._primary.set("n", 0))
        retry(self.read)
        retry(lambda: self._primary.wait(1, 1000) or None)
        return f"Redis {version}, redis-py {redis.__version__}"

    def store(self, number: int) -> object:
        return self._primary.set("n", number)

    def read(self) -> int:
        return int(self._replica.get("n"))

    def clients(self) -> Sequence[str]:
        return [self.addresses[0]] * 2

    def prepare_loss(self) -> Sequence[str]:
        """Pause and disconnect the replica, so that it misses the next writes.

        Pausing alone is not enough, because the replica's socket would buffer the writes.
        """
        self.servers[1].send_signal(signal.SIGSTOP)
        self._primary.client_kill_filter(_type="replica")
        return self.addresses

    def lose_server(self) -> None:
        self.servers[0].kill()
        self.servers[0].wait()
        self.servers[1].send_signal(signal.SIGCONT)
        self._replica.replicaof("NO", "ONE")


class DurableRedis(Redis):
    """Redis with `appendfsync always`, and with `WAIT` after each write."""

    lock = "redis-wait"
    options = ("--appendonly", "yes", "--appendfsync", "always")

    def store(self, number: int) -> object:
        return self._primary.pipeline(transaction=False).set("n", number).wait(1, 0).execute()


class Postgres(Service):
    """One Postgres server with default settings."""

    lock = "postgres"

    def start(self) -> str:
        psycopg = require_package("psycopg")
        try:
            self._command, address = _prepare_postgres(self.folder)
        except (FileNotFoundError, LookupError) as error:
            raise MissingError("Postgres is not installed") from error
        self.addresses = [address]
        self._run()
        self._connection = retry(lambda: psycopg.connect(address, autocommit=True))
        self.cleanup.callback(self._connection.close)
        self._connection.execute("CREATE TABLE numbers (n int)")
        version = self._connection.execute("SHOW server_version").fetchone()[0].split()[0]
        return f"Postgres {version}, psycopg {psycopg.__version__}"

    def store(self, number: int) -> object:
        return self._connection.execute("INSERT INTO numbers VALUES (%s)", [number])

    def clients(self) -> Sequence[str]:
        return self.addresses * 2

    def lose_server(self) -> None:
        self._stop()
        self._run()

    def _run(self) -> None:
        self.servers = [self.spawn(*self._command)]
        self.cleanup.callback(self._stop)

    def _stop(self) -> None:
        """Shut Postgres down as `pg_ctl restart` does.

        The pid is read from the pid file, because the direct child process may be `runuser`.
        """
        if self.servers[0].poll() is None:
            pid = retry(lambda: int((self.folder / "data/postmaster.pid").read_text().split()[0]))
            os.kill(pid, signal.SIGINT)
            self.servers[0].wait(PATIENCE)


class Etcd(Service):
    """Three etcd servers with default settings."""

    lock = "etcd"

    def start(self) -> str:
        version = version_of("etcd")
        version_of("etcdctl", "version")
        for command in _etcd_commands(self.folder):
            self.servers.append(self.spawn(*command))
            url = command[command.index("--listen-client-urls") + 1]
            self.addresses.append(url.removeprefix("http://"))
        self._move_leader_to_front(
            retry(lambda: [self._is_leader(n) for n in range(3)].index(True))
        )
        return f"etcd {version}"

    def store(self, number: int) -> object:
        return self._post(0, "kv/put", key="n", value=str(number))

    def read(self) -> int:
        return int(base64.b64decode(self._post(1, "kv/range", key="n")["kvs"][0]["value"]))

    def _is_leader(self, server: int) -> bool:
        status = self._post(server, "maintenance/status")
        return bool(status["leader"] == status["header"]["member_id"])

    def _post(self, server: int, path: str, **fields: str) -> Any:
        body = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        with closing(HTTPConnection(self.addresses[server], timeout=PATIENCE)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(body))
            response = connection.getresponse()
            if response.status != 200:
                raise ConnectionError(response.read())
            return json.load(response)


class ZooKeeper(Service):
    """Three servers with the timing of ZooKeeper's sample configuration."""

    lock = "zookeeper"

    def start(self) -> str:
        kazoo = require_package("kazoo.client")
        jar = os.environ.get("ZOOKEEPER_CLASSPATH", "/usr/share/java/zookeeper.jar")
        if not ("ZOOKEEPER_CLASSPATH" in os.environ or Path(jar).exists()):
            raise MissingError(f"there is no {jar}, and ZOOKEEPER_CLASSPATH is not set")
        version_of("java")
        self.addresses = [free_address() for _ in range(3)]
        settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false"]
        for number, address in enumerate(self.addresses, 1):
            election = free_address().split(":")[1]
            settings.append(f"server.{number}={free_address()}:{election};{address}")
        for number in (1, 2, 3):
            data = self.folder / str(number)
            data.mkdir()
            (data / "myid").write_text(str(number))
            (data / "zoo.cfg").write_text("\n".join([*settings, f"dataDir={data}"]))
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            self.servers.append(self.spawn("java", "-Xmx256m", "-cp", jar, main, f"{data}/zoo.cfg"))
        self._move_leader_to_front(
            retry(lambda: [self._status_field(n, "Mode") for n in range(3)].index("leader"))
        )
        self._leader, self._follower = map(kazoo.KazooClient, self.addresses[:2])
        for client in (self._leader, self._follower):
            client.start(PATIENCE)
            self.cleanup.callback(client.stop)
        self._leader.create("/n", b"0")
        version = self._status_field(0, "version")
        return f"ZooKeeper {version}, kazoo {require_package('kazoo.version').__version__}"

    def store(self, number: int) -> object:
        return self._leader.set("/n", b"%d" % number)

    def read(self) -> int:
        return int(self._follower.get("/n")[0])

    def _status_field(self, server: int, field: str) -> str:
        host, port = self.addresses[server].split(":")
        with socket.create_connection((host, int(port)), 5) as link, link.makefile() as answer:
            link.sendall(b"srvr")
            return str(re.findall(rf"{field}: ([\w.]+)", answer.read())[0])


class SyncedZooKeeper(ZooKeeper):
    """ZooKeeper with `sync` before each read. The lock trials are skipped."""

    lock = ""

    def read(self) -> int:
        self._follower.sync("/n")
        return super().read()


class RaftLibrary(Service):
    """A Raft library, run as three `make bench` nodes whose state machines count commands."""

    def _start(self, name: str, *options: str) -> None:
        command = systems.prepare(name, self.folder).command
        members = {f"n{number}": free_address() for number in range(3)}
        for node in members:
            place = ["--node", node, "--addresses", json.dumps(members), "--folder", node]
            self.servers.append(self.spawn(*command, *place, *options))
        self.addresses = list(members.values())
        self._move_leader_to_front(list(members).index(self._request(0, "leader")))

    def store(self, number: int) -> object:
        if (answer := self._request(0, "write")) != "acknowledged":
            raise ConnectionError(answer)
        return answer

    def read(self) -> int:
        return int(self._request(1, "count"))

    def _request(self, server: int, what: str) -> Any:
        process = self.servers[server]
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps({"do": what}).encode() + b"\n")
        return json.loads(process.stdout.readline())


class PySyncObj(RaftLibrary):
    """PySyncObj with a journal file. Its lock clients are non-voting nodes."""

    lock = "pysyncobj"

    def start(self) -> str:
        self._start("PySyncObj, never synced", f"--ttl={self.ttl}")
        return f"PySyncObj {require_package('pysyncobj.version').VERSION}"

    def clients(self) -> Sequence[str]:
        return [",".join(self.addresses)] * 2


class Hashicorp(RaftLibrary):
    """hashicorp/raft with raft-boltdb. It provides no lock, so the lock trials are skipped."""

    def start(self) -> str:
        self._start(systems.REFERENCE)
        modules = (systems.HERE / "hashicorp/go.mod").read_text()
        return "hashicorp/raft " + str(re.findall(r"hashicorp/raft v(\S+)", modules)[0])


SERVICES: dict[str, type[Service]] = {
    "ours": RaftService,
    "ours-local": LocalReadRaftService,
    "redis": Redis,
    "redis-careful": DurableRedis,
    "postgres": Postgres,
    "etcd": Etcd,
    "zookeeper": ZooKeeper,
    "zookeeper-sync": SyncedZooKeeper,
    "pysyncobj": PySyncObj,
    "hashicorp": Hashicorp,
}
