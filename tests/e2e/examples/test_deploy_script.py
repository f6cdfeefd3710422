"""Run the deployment script of docs/install.md.

The repositories are real. Shell functions stand in for systemd, and record their calls.
`processes/test_cluster_life.py` runs the deployment script with real nodes.
"""

import subprocess
from pathlib import Path

import pytest

from tests.e2e.processes.manual_hosts import ENVIRONMENT, Section
from tests.support.hosts import WAIT_TIMEOUT

DEPLOY = Section("install.md", "Deploy new code").example("deploy/deploy-node")
STAND_INS = """
sudo() { echo "$2" >>/srv/calls; }
sync() { :; }
timeout() { echo ping >>/srv/calls; }
"""
RESTART = ["stop", "start", "ping"]


class Site:
    """The application's checkout and the node's, in a folder that stands for /srv."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "shop").mkdir()
        self.shell("git init -b main; git config user.name t; git config user.email t")
        self.first = self.commit("echo 1 >shop.py")
        self.shell("git worktree add --detach /srv/shop-node")

    def shell(self, commands: str, *arguments: str) -> str:
        return subprocess.run(
            ["sh", "-ec", commands.replace("/srv/", f"{self.folder}/"), "sh", *arguments],
            cwd=self.folder / "shop",
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            check=True,
            timeout=WAIT_TIMEOUT,
        ).stdout.strip()

    def commit(self, edit: str) -> str:
        return self.shell(f"{edit}; git add -A; git commit --quiet -m edit; git rev-parse HEAD")

    def run(self, script: str, *arguments: str) -> list[str]:
        """Run a script, and return what it has asked of systemd."""
        (self.folder / "calls").write_text("")
        self.shell(STAND_INS + script, *arguments)
        return self.calls()

    def calls(self) -> list[str]:
        return (self.folder / "calls").read_text().split()

    def deployed(self) -> str:
        return self.shell("git -C /srv/shop-node rev-parse HEAD")


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_the_node_restarts_with_the_last_commit_or_the_one_that_is_named(site):
    changed = site.commit("echo 2 >shop.py")

    assert (site.run(DEPLOY), site.deployed()) == (RESTART, changed)
    assert (site.run(DEPLOY, site.first), site.deployed()) == (RESTART, site.first)


def test_a_mistyped_commit_leaves_the_node_running(site):
    with pytest.raises(subprocess.CalledProcessError):
        site.run(DEPLOY, "mian")

    assert site.calls() == []


def test_no_node_stops_before_an_outvoted_one(site):
    program = "/srv/shop/.venv/bin/raft"
    site.shell(f"echo 'cat /srv/status' | install -D /dev/stdin {program}")
    (site.folder / "status").write_text("n3  3f2c1ab09d44+py3.15 (outvoted)")
    with pytest.raises(subprocess.CalledProcessError):
        site.run(DEPLOY)
    assert site.calls() == []

    (site.folder / "status").write_text("n3 (outvoted)\nn3 is outvoted, and stands by")
    assert site.run(DEPLOY) == RESTART


def test_the_files_of_an_interrupted_checkout_are_discarded(site):
    site.shell("echo 2 >/srv/shop-node/shop.py")

    assert site.run(DEPLOY) == RESTART
    assert site.shell("cat /srv/shop-node/shop.py") == "1"
