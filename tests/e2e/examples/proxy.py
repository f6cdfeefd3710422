"""nginx with its default settings, in front of one web server."""

import shutil
import socket
import subprocess

from examples.ports import free_address
from raft.testing.cluster import wait_for

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")


def is_listening(address):
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


class Proxy:
    """Use it with `with`."""

    def __init__(self, folder, upstream):
        self.address, self._settings = free_address(), folder / "nginx.conf"
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        paths = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
        server = f"listen {self.address}; location / {{ proxy_pass http://{upstream}; }}"
        self._settings.write_text(
            f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}\n"
            f"http {{ {paths} access_log off; server {{ {server} }} }}\n"
        )

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        self._process = subprocess.Popen([NGINX, "-e", "stderr", "-c", self._settings])
        wait_for(lambda: is_listening(self.address), what="nginx")

    def stop(self):
        self._process.terminate()
        self._process.wait()
