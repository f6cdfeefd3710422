"""Hosts on a bridge, with a name server, in network namespaces of this machine. Needs root."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.faults.outages.name_server import DOMAIN, SWITCH_ADDRESS, address_of

ROOT = Path(__file__).parents[3]
SWITCH = "switch"
"""The namespace with the bridge, the name server and the clients."""


def host_name(host: str) -> str:
    """Return the DNS name of a host."""
    return f"{host}.{DOMAIN}"


class Network:
    """The hosts n1, n2 and so on. Closing `opened` removes them, and ends their processes."""

    def __init__(self, hosts: Sequence[str], folder: Path, opened: ExitStack) -> None:
        self._opened = opened
        self._prefix = f"raftoutage{os.getpid()}-"
        self._resolver_file = folder / "resolv.conf"
        self._resolver_file.write_text(f"nameserver {SWITCH_ADDRESS}\n")
        for name in (SWITCH, *hosts):
            subprocess.run(["ip", "netns", "add", self._prefix + name], check=True)
            opened.callback(subprocess.run, ["ip", "netns", "del", self._prefix + name])
            self._ip(name, "link set lo up")
        self._ip(SWITCH, "link add name br0 up type bridge")
        self._ip(SWITCH, f"addr add {SWITCH_ADDRESS}/24 dev br0")
        # A bridge otherwise takes the hardware address of a port, and changes it when that leaves.
        self._ip(SWITCH, "link set br0 address 02:00:00:00:00:01")
        for host in hosts:
            self._ip(SWITCH, f"link add name {host} type veth peer eth0 netns {self._prefix}{host}")
            self._ip(SWITCH, f"link set {host} master br0 up")
            self._ip(host, f"addr add {address_of(host)}/24 dev eth0")
            self._ip(host, "link set eth0 up")
        self._name_server = self.start(SWITCH, ["-m", "tests.faults.outages.name_server"])

    def start(self, host: str, arguments: list[str], **options: Any) -> subprocess.Popen[str]:
        """Start Python on a host. It asks only this network's name server."""
        # `ip netns exec` gives the process a mount namespace of its own.
        script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        command = ["ip", "netns", "exec", self._prefix + host, "sh", "-c", script]
        command += [str(self._resolver_file), sys.executable, *arguments]
        process = subprocess.Popen(command, text=True, **({"cwd": ROOT} | options))
        self._opened.enter_context(process)
        self._opened.callback(process.kill)
        return process

    @contextmanager
    def unplugged(self, host: str) -> Iterator[None]:
        """Drop all packets of a host for the duration of the block. Its peers get no reset."""
        self._ip(SWITCH, f"link set {host} nomaster")
        yield
        self._ip(SWITCH, f"link set {host} master br0")

    @contextmanager
    def dns_outage(self) -> Iterator[None]:
        """Leave all lookups unanswered for the duration of the block."""
        self._name_server.send_signal(signal.SIGSTOP)
        yield
        self._name_server.send_signal(signal.SIGCONT)

    def _ip(self, host: str, command: str) -> None:
        subprocess.run(["ip", "-n", self._prefix + host, *command.split()], check=True)
