"""Build the image and run the compose file of examples/containers, with the commands at their tops.

The guest cannot pull Python's image, so Debian's Python stands in for it under the same name.
"""

import re
import shlex
import textwrap
from collections.abc import Callable

from tests.e2e.processes.manual_hosts import Section
from tests.platforms.guest.cluster import Cluster
from tests.platforms.guest.image import HOSTS, PYTHON_IMAGE, ROOT
from tests.platforms.guest.machine import LEDGER_PORT, eventually, save

_FILES = {
    name: (ROOT / "examples/containers" / name).read_text()
    for name in ("Containerfile", "compose.yaml")
}
_CONTAINERS = " ".join(f"raft-{node}-1" for node in HOSTS)
_SECRETS = "/home/shop/.config/shop"
_PAGE = "http://127.0.0.1:8080"


def _printed(name: str, start: str) -> str:
    """Return the block of commands in a file's comments that begins with `start`."""
    for block in re.findall(r"(?:^#   .*\n)+", _FILES[name], re.MULTILINE):
        commands = textwrap.dedent(re.sub("^#", "", block, flags=re.MULTILINE))
        if commands.startswith(start):
            return commands
    raise AssertionError(f"{name} has no commands that begin with {start!r}")


class ComposeCluster(Cluster):
    def steps(self) -> list[Callable[[], str]]:
        return [self.build, self.start, self.kill_node, self.deploy, self.reboot, self.cut_power]

    def run_beside(self, node: str, commands: str) -> str:
        return self.machine.run(f"docker exec raft-{node}-1 sh -ec {shlex.quote(commands)}")

    def start_writer(self) -> None:
        variables = Section("containers.md", "Connect your application").code("RAFT_SOCKET=")
        self.machine.run(
            f"""{save("/run/writer.env", variables)}
            chmod a+w {LEDGER_PORT}
            docker run --detach --stop-signal KILL \\
                --network raft_default --env-file /run/writer.env \\
                --volume {_SECRETS}/secret:/etc/raft/secret:ro --device {LEDGER_PORT} \\
                shop:latest sh -c 'exec python -m client write >{LEDGER_PORT}'"""
        )

    def wait_for_services(self) -> None:
        health = f"docker inspect --format '{{{{.State.Health.Status}}}}' {_CONTAINERS}"
        self.machine.run(eventually(f'[ "$({health} | sort -u)" = healthy ]'))
        self.machine.run(eventually(f"curl --silent --fail {_PAGE}/readyz"))
        page = self.machine.run(
            f""". {_SECRETS}/web.env
            curl --silent --show-error --fail --location --cookie-jar /run/cookies \\
                --data "token=$RAFT_WEB_TOKEN" {_PAGE}/login"""
        )
        assert all(f"{node}:7000" in page for node in HOSTS), f"the page lacks a node:\n{page}"

    def read_logs(self) -> str:
        return self.in_repository("docker compose logs --timestamps")

    # ---- steps ----

    def build(self) -> str:
        base = re.search(r"^FROM (.*)", _FILES["Containerfile"], re.MULTILINE)[1]
        path = "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin"
        self.machine.run("systemctl enable --now docker")
        self.machine.run(f"docker import --change '{path}' {PYTHON_IMAGE} {base}")
        self.create_repository(_FILES)
        return self._build_image()

    def _build_image(self) -> str:
        self.in_repository(_printed("Containerfile", "commit="))
        self.machine.run(f"docker image inspect shop:{self.deployed}")
        return f"the image shop:{self.deployed} is named by the application's commit"

    def start(self) -> str:
        self.in_repository(_printed("compose.yaml", "install"))
        self.in_repository(_printed("compose.yaml", "docker compose up"))
        untracked = self.in_repository("git status --short")
        assert not untracked, f"the commands have left files in the checkout:\n{untracked}"
        self.wait_for_services()
        self.start_writer()
        return f"the web page lists all nodes; {self.check_writes()}; {self.check_release()}"

    def kill_node(self) -> str:
        start_time = "docker inspect --format '{{.State.StartedAt}}' raft-n1-1"
        before = self.machine.run(start_time)
        # `raft doctor` fails while a node is down, and a user's shell goes on after that.
        self.in_repository("set +e\n" + _printed("compose.yaml", "docker compose kill"))
        assert self.machine.run(start_time) != before, "n1 was not killed and started again"
        self.wait_for_services()
        writes, in_doubt = self.check_writes(), self.ledger.excuse_write_in_flight()
        return f"{writes}; {in_doubt} in doubt; {self.check_no_write_failed()}"

    def deploy(self) -> str:
        """Deploy another price, from a checkout that also has a change that is not committed."""
        self.price = 2
        self.edit_price(self.price)
        self.deployed = self.commit()
        self.edit_price(self.price + 1)
        self._build_image()
        self.in_repository(_printed("compose.yaml", "docker compose up"))
        self.wait_for_services()
        shown = f"{self.check_writes()}; {self.check_no_write_failed()}; {self.check_release()}"
        return f"{shown}, without the change that was not committed"
