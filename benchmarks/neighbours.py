"""Local Redis, Postgres and etcd servers and their clients, for `bench_clients --beside`.

Like this library, each server syncs a write to disk before acknowledging it. The clients require
the `redis`, `psycopg` and `grpcio` packages.
"""

from __future__ import annotations

import importlib
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from examples.kv.tour import free_address

TIMEOUT = 60.0  # seconds
VALUE = "x" * 100
Operations = dict[str, Callable[[str], object]]
"""Benchmark operations by name. Each one takes a key that belongs to the calling thread."""


def _redis(folder: Path) -> tuple[list[list[str]], str]:
    host, _, port = free_address().rpartition(":")
    options = f"--port {port} --bind {host} --dir {folder} --appendonly yes --appendfsync always"
    return [["redis-server", *options.split(), "--save", ""]], f"redis://{host}:{port}"


def _postgres(folder: Path) -> tuple[list[list[str]], str]:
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
    return [run], f"postgres://bench@{host}:{port}/postgres"


def _etcd(folder: Path) -> tuple[list[list[str]], str]:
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
    ], clients["n0"]


SERVERS = {"redis": _redis, "postgres": _postgres, "etcd, 3 nodes": _etcd}
_PACKAGES = {"redis": "redis", "postgres": "psycopg", "etcd, 3 nodes": "grpc"}


@contextmanager
def serving(name: str, folder: Path) -> Iterator[str]:
    """Start the named system, and yield its address once it accepts writes."""
    # Import the client now, because the retry loop below would hide an ImportError.
    importlib.import_module(_PACKAGES[name])
    folder.mkdir()
    commands, address = SERVERS[name](folder)
    servers: list[subprocess.Popen[bytes]] = []
    try:
        with (folder.parent / f"{name}.log").open("wb") as log:
            servers += [subprocess.Popen(command, stdout=log, stderr=log) for command in commands]
        for _ in range(int(10 * TIMEOUT)):
            try:
                connect(address)["set"]("first")
                break
            except Exception:  # noqa: BLE001 - each client has its own errors
                threading.Event().wait(0.1)
        yield address
    finally:
        for server in servers:
            server.terminate()
            server.wait(TIMEOUT)


def connect(address: str) -> Operations:
    """Open a new connection to `address`, and return its benchmark operations."""
    return {"redis": _redis_operations, "postgres": _postgres_operations, "http": _etcd_operations}[
        address.partition(":")[0]
    ](address)


def _redis_operations(address: str) -> Operations:
    client = importlib.import_module("redis").Redis.from_url(address)
    return {
        "count": lambda _: client.incr("c"),
        "set": lambda key: client.set(key, VALUE),
        "read": client.get,
    }


def _postgres_operations(address: str) -> Operations:
    connection = importlib.import_module("psycopg").connect(address, autocommit=True)
    connection.execute("SET client_min_messages = error")
    connection.execute("CREATE TABLE IF NOT EXISTS kv (key text PRIMARY KEY, value text, n int)")
    connection.execute("INSERT INTO kv VALUES ('c', '', 0) ON CONFLICT DO NOTHING")
    insert = "INSERT INTO kv VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
    return {
        "count": lambda _: connection.execute(
            "UPDATE kv SET n = n + 1 WHERE key = 'c' RETURNING n"
        ).fetchone(),
        "set": lambda key: connection.execute(insert, [key, VALUE]),
        "read": lambda key: connection.execute(
            "SELECT value FROM kv WHERE key = %s", [key]
        ).fetchone(),
    }


def _etcd_operations(address: str) -> Operations:
    channel = importlib.import_module("grpc").insecure_channel(address.removeprefix("http://"))
    put, get = (channel.unary_unary(f"/etcdserverpb.KV/{name}") for name in ("Put", "Range"))

    def pack(*texts: str) -> bytes:
        """Encode strings of under 128 bytes as a protobuf message, with fields numbered from 1."""
        return b"".join(
            bytes([8 * number + 2, len(text)]) + text.encode()
            for number, text in enumerate(texts, 1)
        )

    return {
        "set": lambda key: put(pack(key, VALUE), timeout=TIMEOUT),
        "read": lambda key: get(pack(key), timeout=TIMEOUT),
    }
