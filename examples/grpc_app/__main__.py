"""Run three servers on this machine."""

import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from examples.ports import free_address

_STOP_TIMEOUT = 10.0


class Server:
    """A process that runs `examples.grpc_app.server`."""

    def __init__(self, name: str, folder: Path, members: dict[str, str]) -> None:
        self.address = free_address()
        self.log = folder / f"{name}.log"
        self._command = [sys.executable, "-m", "examples.grpc_app.server", name]
        self._command += [str(folder / name), self.address]
        self._command += [f"{each}={address}" for each, address in members.items()]
        self.process = self.start()

    def start(self) -> subprocess.Popen[bytes]:
        """Start the server process, or restart it after a crash."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log)
        return self.process

    def stop(self) -> None:
        """Stop the process."""
        self.process.terminate()
        try:
            self.process.wait(_STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


@contextmanager
def three_servers(folder: Path) -> Iterator[dict[str, Server]]:
    """Run three servers that keep their data and logs in `folder`."""
    members = {name: free_address() for name in ("n1", "n2", "n3")}
    servers: dict[str, Server] = {}
    with ExitStack() as stack:
        for name in members:
            servers[name] = Server(name, folder, members)
            stack.callback(servers[name].stop)
        yield servers


def main() -> None:
    """Run three servers until the user presses Ctrl+C."""
    stopping = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopping.set())
    with (
        tempfile.TemporaryDirectory(prefix="raft-") as folder,
        three_servers(Path(folder)) as servers,
    ):
        addresses = [server.address for server in servers.values()]
        print("Count:", f"python -m examples.grpc_app.hammer {' '.join(addresses)}")
        admin = f"python -m examples.grpc_app.admin {','.join(addresses)}"
        print("Transfer leadership:", admin, "TransferLeadership")
        print("Press Ctrl+C to stop all servers.", flush=True)
        stopping.wait()


if __name__ == "__main__":
    main()
