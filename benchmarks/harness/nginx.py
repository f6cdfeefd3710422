"""Run nginx with examples/deploy/nginx.conf, on other addresses."""

import os
import re
import shutil
import socket
from collections.abc import Sequence

from benchmarks.harness.processes import THIS_CHECKOUT, Processes, wait_until_ready
from examples.ports import free_address

NGINX = shutil.which("nginx", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))


def printed_configuration() -> str:
    """Return the manual's configuration, which belongs into nginx's `http` block."""
    return (THIS_CHECKOUT / "examples" / "deploy" / "nginx.conf").read_text()


def is_listening(address: str) -> bool:
    """Return True if `address` accepts a connection."""
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def start_nginx(processes: Processes, web_servers: Sequence[str]) -> str:
    """Start nginx in front of three web servers, and return its address once it listens."""
    address, upstreams = free_address(), iter(web_servers)
    site = printed_configuration().replace("listen 80;", f"listen {address};")
    site = re.sub(r"10\.0\.0\.\d:8000", lambda _: next(upstreams), site)
    run_nginx(processes, site, address)
    return address


def run_nginx(processes: Processes, site: str, address: str) -> None:
    """Start nginx with `site` in its `http` block, and wait until it listens at `address`."""
    folder = processes.folder
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    paths = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    settings = folder / "nginx.conf"
    settings.write_text(
        f"daemon off; worker_processes 2; pid {folder}/nginx.pid; events {{}}\n"
        f"http {{\n{paths} access_log off;\n{site}}}\n"
    )
    process = processes.spawn("nginx", [NGINX or "nginx", "-e", "stderr", "-c", str(settings)])
    wait_until_ready(process, lambda: is_listening(address), "nginx")
