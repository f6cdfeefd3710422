"""Run the deployment script of docs/install.md.

The repositories are real. Shell functions stand in for systemd, and record their calls.
`processes/test_cluster_life.py` runs the deployment script with real nodes.
"""

import re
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
SYSTEM_FOLDER = re.compile("/(srv|var/tmp|etc/shop|etc/systemd/system)/")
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
            ["sh", "-ec", SYSTEM_FOLDER.sub(f"{self.folder}/", commands), "sh", *arguments],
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


REHEARSE = """
[ "$1" != status ] || exec cat /srv/status
echo "$1:$RAFT_APP:$(cat .env):$(cat shop.py)" >>/srv/calls
exit "$(cat shop.py)"
"""


@pytest.fixture
def running(site):
    """A site whose node runs. A rehearsal exits with the status that `shop.py` contains."""
    site.shell(
        f"install -D /dev/stdin /srv/shop/.venv/bin/raft <<'END'{REHEARSE}END\n"
        "echo .venv >.gitignore; echo secret >/srv/env; ln -s ../env /srv/shop-node/.env\n"
        "echo RAFT_APP=app >/srv/raft.env; echo applied 7 of 7 committed entries >/srv/status\n"
        "echo ExecStart=/srv/shop/.venv/bin/raft serve >/srv/shop-raft.service"
    )
    return site


def test_code_that_fails_its_rehearsal_leaves_the_node_running(running):
    running.commit("echo 01 >shop.py")

    with pytest.raises(subprocess.CalledProcessError) as failure:
        running.run(DEPLOY)

    assert "stop shop-raft first" in failure.value.stderr
    assert (running.calls(), running.deployed()) == (["rehearse:app:secret:01"], running.first)
    assert not list(running.folder.glob("deploy-node.*"))


@pytest.mark.parametrize("status", [0, 3])
def test_a_rehearsal_without_a_complaint_about_the_code_lets_the_node_restart(running, status):
    running.commit(f"echo {status} >shop.py")

    assert running.run(DEPLOY) == [f"rehearse:app:secret:{status}", *RESTART]
    assert running.shell("cat /srv/shop-node/.env") == "secret"


def test_only_the_first_host_rehearses(running):
    running.shell("echo 'n2 3f2c1ab09d44+py3.15 (standby)' >>/srv/status")

    assert running.run(DEPLOY) == RESTART


def test_the_files_of_an_interrupted_checkout_are_discarded(site):
    site.shell("echo 2 >/srv/shop-node/shop.py")

    assert site.run(DEPLOY) == RESTART
    assert site.shell("cat /srv/shop-node/shop.py") == "1"
