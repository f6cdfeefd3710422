"""Follow docs/install.md on three hosts, with its paths, addresses, units and scripts as printed.

Each host is a container in the guest, with a systemd and a network address of its own.
"""

import re
import shlex
from collections.abc import Callable

from tests.e2e.processes.manual_hosts import Section
from tests.platforms.guest.cluster import REPOSITORY, Cluster
from tests.platforms.guest.image import HOSTS
from tests.platforms.guest.machine import LEDGER_PORT, as_user, eventually, save

_ORIGIN = "/home/shop/origin"


class SystemdCluster(Cluster):
    def steps(self) -> list[Callable[[], str]]:
        return [
            self.install,
            self.reload,
            self.deploy,
            self.add_workers,
            self.reboot,
            self.cut_power,
            self.finish_run,
        ]

    # ---- the hosts ----

    def _enter(self, host: str, commands: str) -> str:
        leader = f"$(machinectl show --property Leader --value {host})"
        return f"nsenter --all --target {leader} bash -e -o pipefail -c {shlex.quote(commands)}"

    def _as_root(self, host: str, commands: str) -> str:
        return self.machine.run(self._enter(host, commands))

    def _as_user(self, host: str, commands: str) -> str:
        return self._as_root(host, as_user(commands))

    def _with_variables(self, commands: str) -> str:
        return Section("install.md", "Install").code("cd /srv/shop-node") + commands

    def _copy(self, source: str, host: str, target: str) -> None:
        """Copy from a path of the guest to a host, as a user would with scp or rsync."""
        self.machine.run(f"cp --archive --no-target-directory {source} {_path(host, target)}")

    def run_beside(self, node: str, commands: str) -> str:
        return self._as_user(node, self._with_variables(commands))

    def start_writer(self) -> None:
        writer = self._enter("n1", as_user(self._with_variables("python -m client write")))
        self.machine.run(f"{writer} >{LEDGER_PORT} 2>/run/writer.log &")

    def wait_for_services(self) -> None:
        for host in HOSTS:
            self.machine.run(eventually(f"systemctl is-active systemd-nspawn@{host}"))
            for unit in ("shop-raft", "shop-work"):
                self._as_root(host, eventually(f"systemctl is-active {unit}"))

    def read_logs(self) -> str:
        journal = "journalctl --no-pager --unit 'shop-*'"
        return "".join(self._as_root(host, journal) for host in HOSTS)

    def _check_no_service_failed(self) -> None:
        failures = re.findall(r".*(?:Failed with result|Scheduled restart).*", self.read_logs())
        assert not failures, "\n".join(failures)

    # ---- steps ----

    def install(self) -> str:
        tasks = Section("functions.md", "A first function").code("from raft.shared import")
        self.create_repository({"tasks.py": tasks, ".gitignore": ".venv\n__pycache__\n"})
        units = " ".join(f"systemd-nspawn@{host}" for host in HOSTS)
        self.machine.run(f"systemctl enable --now machines.target {units}")
        for host in HOSTS:
            self._clone(host)
        self._install_files()
        self._install_services()
        self.start_writer()
        for host in HOSTS:
            untracked = self._as_user(host, "git -C /srv/shop status --short")
            assert not untracked, f"the installation has left files in the checkout:\n{untracked}"
        return f"{self.check_writes()}; {self.check_release()}"

    def _clone(self, host: str) -> None:
        """Make the checkout and the virtual environment that the manual assumes."""
        self._copy(f"{REPOSITORY}/.git", host, _ORIGIN)
        self._as_root(host, "install -d -o shop /srv/shop")
        self._as_user(
            host,
            f"""git clone --quiet {_ORIGIN} /srv/shop
            cp -r --preserve=timestamps /opt/venv /srv/shop/.venv
            sed -i s,/opt/venv,/srv/shop/.venv, /srv/shop/.venv/bin/{{pip,activate}}""",
        )

    def _install_files(self) -> None:
        manual = Section("install.md", "Install")
        # pip is slow under emulation, so the other hosts get a copy of its result.
        self._as_user("n1", "cd /srv/shop; " + manual.code("/srv/shop/.venv/bin/pip install"))
        self._as_user("n1", manual.code("(umask"))
        for host in HOSTS[1:]:
            for path in ("/srv/shop/.venv", "/home/shop/secret"):
                self._copy(_path("n1", path), host, path)

        move_secret = manual.code("sudo install -D")
        variables_file, variables = manual.code("/etc/"), manual.code("RAFT_APP=")
        add_checkout = manual.code("sudo install -d")
        for host in HOSTS:
            self._as_user(host, move_secret)
            self._as_root(host, save(variables_file, variables.replace("'n1'", f"'{host}'")))
            self._as_user(host, add_checkout)

    def _install_services(self) -> None:
        manual = Section("install.md", "Run the node as a service")
        unit = manual.example("deploy/shop-raft.service")
        path, enable = manual.code("/etc/systemd/"), manual.code("systemctl enable")
        for host in HOSTS:
            self._as_root(host, f"{save(path, unit)}\n{enable}")

    def reload(self) -> str:
        process = "systemctl show --property MainPID shop-raft"
        before = self._as_root("n1", process)
        self._as_root("n1", "systemctl reload shop-raft")
        self.ledger.wait_for_sales(self.price)
        assert self._as_root("n1", process) == before, "the reload has ended the node"
        return "the node keeps running"

    def deploy(self) -> str:
        """Deploy another price, together with the shared parts that the workers need."""
        self.price = 2
        self.edit_price(self.price)
        self.deployed = self.commit()
        application = Section("functions.md", "Run a worker as a service").code("RAFT_APP=")
        manual = Section("install.md", "Deploy new code")
        script, path = manual.example("deploy/deploy-node"), manual.code("/usr/local/bin/")
        deploy = manual.code("deploy-node")
        for host in HOSTS:
            self._as_root(host, f"{save(path, script)}\nchmod +x {path}")
            self._as_root(host, f"sed -i 's/^RAFT_APP=.*/{application}/' /etc/shop/raft.env")
            self._pull(host)
            self._as_user(host, deploy)
        self._check_no_service_failed()
        return f"{self.check_writes()}; {self.check_no_write_failed()}; {self.check_release()}"

    def _pull(self, host: str) -> None:
        self._copy(f"{REPOSITORY}/.git", host, _ORIGIN)
        self._as_user(host, "cd /srv/shop; " + Section("install.md", "Deploy new code").code("git"))

    def add_workers(self) -> str:
        manual = Section("functions.md", "Run a worker as a service")
        manual.says("need a worker")
        unit = manual.example("deploy/shop-work.service")
        path, enable = manual.code("/etc/systemd/"), manual.code("sudo systemctl enable")
        for host in HOSTS:
            self._as_root(host, save(path, unit))
            self._as_user(host, enable)
        self._run_with_tasks('sell.using(id="order 17").start(17, 900)')
        self.run_beside("n1", eventually("raft runs sell | grep approved"))
        return "a run has done its first step, and waits for an answer"

    def _run_with_tasks(self, program: str) -> str:
        return self.run_beside(
            "n1", f"python -c {shlex.quote('from tasks import sell; ' + program)}"
        )

    def reboot(self) -> str:
        shown = super().reboot()
        self._check_no_service_failed()
        return f"all services stopped cleanly; {shown}"

    def cut_power(self) -> str:
        """Cut the power while all hosts have pulled code that is not deployed yet."""
        self.edit_price(self.price + 1)
        self.commit()
        for host in HOSTS:
            self._pull(host)
        self.machine.run("sync")
        shown = super().cut_power()
        self._check_no_service_failed()
        return f"{shown}, not the one that was only pulled"

    def finish_run(self) -> str:
        result = self._run_with_tasks(
            'run = sell.run("order 17"); run.answer("approved", True); print(run.result(60))'
        )
        assert result.endswith("payment for 17\n"), result
        return "a worker has finished the run from before the reboot"


def _path(host: str, path: str) -> str:
    """Return where the guest has a file of a host."""
    return f"/var/lib/machines/{host}{path}"
