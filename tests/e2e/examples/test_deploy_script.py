"""Run the deployment script of docs/install.md, and its counterpart for containers.

The repositories are real. Shell functions stand in for systemd and Docker, and record their calls.
`processes/test_cluster_life.py` runs the deployment script with real nodes.
"""

import subprocess
from pathlib import Path

import pytest

from tests.e2e.processes.manual_hosts import ENVIRONMENT, Section
from tests.support.hosts import ROOT, WAIT_TIMEOUT

DEPLOY = Section("install.md", "Deploy new code").example("deploy/deploy-node")
BUILD = (ROOT / "examples/containers/build-node.sh").read_text()
STAND_INS = """
sudo() { echo "$2" >>/srv/calls; }
sync() { :; }
timeout() { echo ping >>/srv/calls; }
docker() {
    case $1 in
        image) test -d "/srv/$3" ;;
        build) echo build >>/srv/calls; mkdir "/srv/$7"; (cd "/srv/$7" && tar -xf -) ;;
        tag) ln -sfn "/srv/$2" "/srv/$3" ;;
    esac
}
"""
RESTART, NO_RESTART = ["stop", "start", "ping"], ["start", "ping"]


class Site:
    """The application's checkout and the node's, in a folder that stands for /srv."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "shop").mkdir()
        self.shell("git init -b main; git config user.name t; git config user.email t")
        self.first = self.commit("echo 1 >shop.py; echo 1 >views.py; echo shop.py >node-files")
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
        """Run a script, and return what it has asked of systemd or Docker."""
        (self.folder / "calls").write_text("")
        self.shell(STAND_INS + script, *arguments)
        return self.calls()

    def calls(self) -> list[str]:
        return (self.folder / "calls").read_text().split()

    def release(self) -> str:
        return self.shell("git -C /srv/shop-node rev-parse HEAD")


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_a_changed_view_restarts_no_node(site):
    site.commit("echo 2 >views.py")

    assert site.run(DEPLOY) == NO_RESTART
    assert site.release() == site.first


@pytest.mark.parametrize("edit", ["rm node-files", ": >node-files"])
def test_without_a_list_each_commit_is_a_release(site, edit):
    site.commit(edit)
    site.run(DEPLOY)
    view = site.commit("echo 2 >views.py")

    assert site.run(DEPLOY) == RESTART
    assert site.release() == view


def test_a_host_that_missed_a_deployment_gets_the_same_release(site):
    changed = site.commit("echo 2 >shop.py")
    site.commit("echo 2 >views.py")

    assert site.run(DEPLOY) == RESTART
    assert site.release() == changed


def test_a_forgotten_file_is_deployed_once_it_is_listed(site):
    site.commit("echo 2 >views.py")
    listed = site.commit("echo views.py >>node-files")

    assert site.run(DEPLOY) == RESTART
    assert site.release() == listed


def test_a_rollback_uses_the_list_of_its_own_commit(site):
    view = site.commit("echo 2 >views.py")
    site.commit("mkdir shop; mv shop.py shop; echo shop/ >node-files")
    site.run(DEPLOY)

    assert site.run(DEPLOY, view) == RESTART
    assert site.release() == site.first


@pytest.mark.parametrize(("edited", "calls"), [("views.py", NO_RESTART), ("rules.py", RESTART)])
def test_a_merge_restarts_the_node_only_if_it_changes_its_files(site, edited, calls):
    site.commit("echo 1 >rules.py; echo rules.py >>node-files")
    site.commit(f"git checkout --quiet -b side; echo 2 >{edited}")
    site.commit("git checkout --quiet main; echo 2 >shop.py")
    site.run(DEPLOY)
    site.shell("git merge --no-edit side")

    assert site.run(DEPLOY) == calls
    assert site.shell(f"git diff {site.release()} HEAD -- shop.py rules.py") == ""


def test_a_run_that_failed_after_the_checkout_can_be_repeated(site):
    changed = site.commit("echo 2 >shop.py")
    with pytest.raises(subprocess.CalledProcessError):
        site.run("sync() { false; }\n" + DEPLOY)

    assert site.calls() + site.run(DEPLOY) == RESTART
    assert site.release() == changed


def test_the_files_of_an_interrupted_checkout_do_not_run_under_the_old_name(site):
    site.shell("echo 2 >/srv/shop-node/shop.py")

    assert site.run(DEPLOY) == RESTART
    assert site.shell("cat /srv/shop-node/shop.py") == "1"


@pytest.mark.parametrize("script", [DEPLOY, BUILD], ids=["systemd", "containers"])
@pytest.mark.parametrize(
    ("edit", "advice"),
    [
        ("echo shpo.py >>node-files", "shpo.py"),
        (
            "git init --quiet lib; echo lib >>node-files;"
            " git -C lib -c user.name=t -c user.email=t commit --quiet --allow-empty -m first",
            "lib is mistyped, or a submodule",
        ),
        ("echo 2 >shop.py; git rev-parse HEAD >.git/shallow", "--unshallow"),
    ],
)
def test_a_wrong_path_or_a_shallow_clone_changes_nothing(site, script, edit, advice):
    site.commit(edit)
    with pytest.raises(subprocess.CalledProcessError) as failure:
        site.run(script)

    assert advice in failure.value.stderr
    assert site.calls() == []


@pytest.mark.parametrize("script", [DEPLOY, BUILD], ids=["systemd", "containers"])
def test_the_list_may_have_the_line_ends_of_windows(site, script):
    site.commit(r"printf 'shop.py\r\n' >node-files")
    site.run(script)
    site.commit("echo 2 >views.py")
    assert site.run(script) in ([], NO_RESTART)

    site.commit("echo 2 >shop.py")
    assert site.run(script) in (["build"], RESTART)


def test_the_image_changes_only_with_the_files_of_the_node(site):
    assert site.run(BUILD) == ["build"]
    view = site.commit("echo 2 >views.py")
    assert site.run(BUILD) == []

    site.commit("echo 2 >shop.py")
    assert site.run(BUILD) == ["build"]
    assert site.shell("cat /srv/shop:latest/shop.py") == "2"

    assert site.run(BUILD, view) == []
    assert site.shell("cat /srv/shop:latest/shop.py") == "1"
