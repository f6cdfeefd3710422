"""The steps that are the same under systemd and under Compose. Each returns what it has shown."""

import json
import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path

from tests.platforms.guest.image import HOSTS
from tests.platforms.guest.ledger import Ledger, check_state
from tests.platforms.guest.machine import VENDOR_ARCHIVE, Machine, as_user, save

REPOSITORY = "/home/shop/shop"
_APPLICATION = Path(__file__).with_name("application")
_UNSYNCED_FILE = "/var/unsynced"


class Cluster(ABC):
    """Three nodes of the application in `application/`, and a client that keeps writing."""

    def __init__(self, machine: Machine) -> None:
        self.machine, self.ledger = machine, Ledger(machine.ledger_file)
        self.price = 1  # of the deployed code
        self.deployed = ""  # the commit

    @abstractmethod
    def steps(self) -> list[Callable[[], str]]:
        """Return the steps, in the order in which they must run."""

    @abstractmethod
    def run_beside(self, node: str, commands: str) -> str:
        """Run commands with the user, the variables and the code of a node."""

    @abstractmethod
    def start_writer(self) -> None:
        """Start `client.py write`, which prints to the ledger until the guest stops."""

    @abstractmethod
    def wait_for_services(self) -> None:
        """Wait until everything is up, without starting anything."""

    @abstractmethod
    def read_logs(self) -> str:
        """Return the logs of all services."""

    # ---- the application's repository ----

    def create_repository(self, more_files: dict[str, str]) -> None:
        files = {path.name: path.read_text() for path in _APPLICATION.glob("*.py")} | more_files
        self.machine.run(
            f"""install -d -o shop -g shop {REPOSITORY}
            tar -C {REPOSITORY} -xf {VENDOR_ARCHIVE}
            chown -R shop: {REPOSITORY}"""
        )
        self.in_repository("git init --quiet --initial-branch main")
        for name, text in files.items():
            self.in_repository(save(name, text))
        self.deployed = self.commit()

    def in_repository(self, commands: str) -> str:
        return self.machine.run(as_user(f"cd {REPOSITORY}\n{commands}"))

    def edit_price(self, price: int) -> None:
        self.in_repository(f"sed -i 's/^PRICE = .*/PRICE = {price}/' shop.py")

    def commit(self) -> str:
        """Commit all files, and return the commit's id."""
        return self.in_repository(
            """git add --all
            git -c user.name=shop -c user.email=shop@localhost commit --quiet --message change
            git rev-parse --short=12 HEAD"""
        ).strip()

    # ---- checks ----

    def check_writes(self) -> str:
        """Assert that the deployed code serves, and that each node has all acknowledged writes."""
        self.ledger.wait_for_sales(self.price)
        acknowledged = self.ledger.sales()
        for node in HOSTS:
            output = self.run_beside(node, "python -m client read")
            check_state(node, json.loads(output.splitlines()[-1]), acknowledged)
        return f"all nodes have the {len(acknowledged)} acknowledged writes"

    def check_release(self) -> str:
        """Assert that the cluster is healthy, and that all nodes apply one derived release."""
        report = self.run_beside("n1", "raft doctor; raft status")
        # A release that is not active has its state after its name. The dash means no problem.
        names = re.findall(r"^ *n\d .* (\w+\+py\S+) +-$", report, re.MULTILINE)
        assert (len(names), len(set(names))) == (len(HOSTS), 1), report
        return f"release {names[0]}"

    def check_no_write_failed(self) -> str:
        assert not self.ledger.errors(), f"writes have failed: {self.ledger.errors()}"
        return "none failed"

    # ---- steps ----

    def reboot(self) -> str:
        self.machine.reboot()
        return self._check_restart()

    def cut_power(self) -> str:
        self.machine.run(save(_UNSYNCED_FILE, "lost"))
        self.ledger.wait_for_sales(self.price, count=3)
        self.machine.cut_power()
        self.machine.boot()
        # Unless the cut loses unsynced data, it shows nothing about the nodes' syncs.
        self.machine.run(f"test ! -s {_UNSYNCED_FILE}")
        return f"an unsynced file is lost; {self._check_restart()}"

    def _check_restart(self) -> str:
        self.wait_for_services()
        self.start_writer()
        return f"{self.check_writes()}; {self.check_release()}"
