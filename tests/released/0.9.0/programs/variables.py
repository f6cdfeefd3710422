"""docs/install.md and containers.md: a node that variables configure, and clients at its TCP port."""
import io
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path

from raft.cli.main import main
from raft.errors import InvalidConfigError
from raft.shared import Shared

base = Path(tempfile.mkdtemp())
os.chdir(base)
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def free(count):
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]


def get(address, path):
    """Return the body as soon as the answer is 200."""
    deadline = time.monotonic() + 60
    while True:
        try:
            with direct.open(f"http://{address}{path}", timeout=10) as answer:
                return answer.read().decode()
        except OSError:
            assert time.monotonic() < deadline, path
            time.sleep(0.05)


@contextmanager
def node(**variables):
    advertised, listen, clients, health, metrics = free(5)
    env = os.environ | variables | {
        "HOST": "n1",
        "MEMBERS": f"n1={advertised}",
        "RAFT_LISTEN": listen,
        "RAFT_CLIENTS": clients,
        "RAFT_HEALTH": health,
        "RAFT_METRICS": metrics,
        "RAFT_SOCKET": f"unix://{base}/raft.sock",
    }
    command = [sys.executable, "-m", "raft", "serve"]
    process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        get(health, "/livez")
        get(health, "/readyz")
        assert "raft_" in get(metrics, "/metrics")
        socket.create_connection(("127.0.0.1", int(listen.split(":")[1]))).close()
        yield f"tcp://{clients}"
    finally:
        process.terminate()
        assert process.wait(60) == 0


def count(address, **variables):
    """Do as an application in a container with these variables."""
    os.environ.update(variables, RAFT_SOCKET=address)
    shared = Shared(timeout=60)
    try:
        return shared.counter("invoice").add()
    finally:
        shared.close()
        for name in (*variables, "RAFT_SOCKET"):
            del os.environ[name]


for name in ("old", "new"):
    (base / name).touch(0o600)
    (base / name).write_text(os.urandom(32).hex() + "\n")
with node(SECRET_FILE=f"{base}/old,{base}/new", FOLDER=f"{base}/state") as address:
    assert count(address, SECRET_FILE=f"{base}/old") == 1
    assert count(address, SECRET_FILE=f"{base}/new") == 2
    assert count(f"unix://{base}/raft.sock") == 3
    try:
        count(address)
        raise AssertionError("a client without a secret was served")
    except InvalidConfigError:
        pass
assert any((base / "state").iterdir())

with redirect_stdout(io.StringIO()):
    assert main(["certificates", "create", "authority"]) == 0
    assert main(["certificates", "issue", "authority", "n1", "web"]) == 0
with node(RAFT_TLS=f"{base}/authority/servers/n1", RAFT_AUTHORIZE="web,worker", FOLDER=f"{base}/data/n1") as address:
    assert count(address, RAFT_TLS=f"{base}/authority/servers/web", RAFT_AUTHORIZE="n1,n2,n3") == 1
assert (base / "data" / "n1").is_dir()
