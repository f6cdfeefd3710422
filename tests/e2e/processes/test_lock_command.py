"""Test that no process of the command of `raft lock` outlives the lock, and that terminals work."""

import os
import selectors
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from raft.endpoint import Endpoint
from raft.shared import LockTakenError, Shared, SharedMachine
from raft.shared.fsm.commands import DeleteKeys
from raft.testing.cluster import Cluster, wait_for
from tests.support.hosts import ROOT, WAIT_TIMEOUT

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"), pytest.mark.fresh]

RAFT_LOCK = [sys.executable, "-m", "raft", "lock", "report"]
# A shell whose child prints its pid. A stubborn child ignores SIGTERM.
SCRIPT = "sh -c 'echo $$; exec sleep 60'; true"
STUBBORN_SCRIPT = """sh -c 'trap "" TERM; echo $$; exec sleep 60'; true"""


def state_of(pid):
    """Return a process's state letter, or "Z" if it has ended."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return "Z"


class Site:
    """A node, and the processes that use it."""

    def __init__(self, node, address, stack):
        self.shared, self.stack = Shared(node), stack
        self.endpoint = stack.enter_context(Endpoint(node, address))
        self.environment = os.environ | {"RAFT_SOCKET": address, "PYTHONPATH": str(ROOT)}

    def start(self, script, *options, prefix=()):
        """Start `raft lock`, and return its process and the pid that the script prints."""
        process = subprocess.Popen(
            [*prefix, *RAFT_LOCK, *options, "--", "sh", "-c", script],
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process, int(process.stdout.readline())

    def assert_ends_before_the_next_owner(self, pid):
        with self.shared.lock("report", wait=WAIT_TIMEOUT):
            assert state_of(pid) == "Z"

    def assert_held(self):
        with pytest.raises(LockTakenError), self.shared.lock("report", wait=0):
            pass


@pytest.fixture
def site(tmp_path):
    with Cluster(1, make_fsm=SharedMachine) as cluster, ExitStack() as stack:
        yield Site(cluster.leader().node, f"unix://{tmp_path}/s", stack)


@pytest.mark.parametrize(
    ("number", "script", "status"),
    [
        (signal.SIGTERM, STUBBORN_SCRIPT, 143),
        (signal.SIGHUP, SCRIPT, 143),
        (signal.SIGINT, "sh -c 'echo $$; exec sleep 60' & wait", 130),  # the child ignores SIGINT
    ],
    ids=["TERM", "HUP", "INT"],
)
def test_a_signal_ends_the_whole_group_before_the_release(site, number, script, status):
    process, pid = site.start(script, "--kill-after", "0.2", prefix=["env", "--default-signal"])

    process.send_signal(number)

    site.assert_ends_before_the_next_owner(pid)
    assert process.wait(WAIT_TIMEOUT) == status, process.stderr.read()


def test_the_lock_is_held_while_the_command_cleans_up_after_sigterm(site):
    process, _ = site.start(
        "trap 'echo cleaning; read _; exit 5' TERM; echo $$; while :; do sleep 0.05; done"
    )

    process.send_signal(signal.SIGTERM)

    assert process.stdout.readline() == "cleaning\n"
    site.assert_held()
    process.communicate("done\n", WAIT_TIMEOUT)
    assert process.returncode == 5


def test_the_group_is_killed_in_time_if_the_node_is_gone(site):
    _, pid = site.start(STUBBORN_SCRIPT, "--ttl", "2")

    site.endpoint.close()

    site.assert_ends_before_the_next_owner(pid)


def test_a_lock_that_was_freed_stops_the_command_and_fails(site):
    process, pid = site.start(SCRIPT, "--ttl", "2")

    site.shared._parts.apply(DeleteKeys("lock/report", None, None))

    assert process.wait(WAIT_TIMEOUT) == 1
    assert state_of(pid) == "Z"
    assert "the command was stopped" in process.stderr.read()


def test_the_watchdog_kills_the_group_of_a_paused_raft_lock_in_time(site):
    process, pid = site.start(STUBBORN_SCRIPT, "--ttl", "2")

    process.send_signal(signal.SIGSTOP)

    site.assert_ends_before_the_next_owner(pid)


def test_the_watchdog_kills_the_group_of_a_killed_raft_lock(site):
    process, pid = site.start(STUBBORN_SCRIPT, "--ttl", "600")

    os.killpg(process.pid, signal.SIGKILL)

    wait_for(lambda: state_of(pid) == "Z", WAIT_TIMEOUT)


def test_a_daemon_that_the_command_has_started_keeps_running_without_the_lock(site):
    process, _ = site.start("exec 3<&0; head -n 1 <&3 & echo $$; exit 3")

    assert process.wait(WAIT_TIMEOUT) == 3

    output, errors = process.communicate("still running\n", WAIT_TIMEOUT)
    assert output == "still running\n"
    assert "has left background processes" in errors


def test_nohup_keeps_the_command_running(site):
    process, _ = site.start("echo $$; head -n 1", prefix=["nohup"])

    process.send_signal(signal.SIGHUP)

    assert process.communicate("done\n", WAIT_TIMEOUT)[0] == "done\n"
    assert process.returncode == 0


class Shell:
    """An interactive bash on a pseudo-terminal."""

    def __init__(self, site):
        self._terminal, other_end = os.openpty()
        login = "import os, sys; os.login_tty(0); os.execvp('bash', sys.argv[1:])"
        process = subprocess.Popen(
            [sys.executable, "-c", login, "bash", "--norc", "--noediting", "-i"],
            stdin=other_end,
            env=site.environment | {"HISTFILE": "", "LC_ALL": "C", "PS1": "prompt>"},
        )
        os.close(other_end)
        site.stack.enter_context(process)
        site.stack.callback(os.close, self._terminal)  # hangs up
        self._unread = ""

    def type(self, text):
        os.write(self._terminal, text.encode())

    def expect(self, text):
        while text not in self._unread:
            with selectors.DefaultSelector() as selector:
                selector.register(self._terminal, selectors.EVENT_READ)
                assert selector.select(WAIT_TIMEOUT), self._unread
            self._unread += os.read(self._terminal, 4096).decode()
        self._unread = self._unread.partition(text)[2]


# Python's own handler of SIGINT would miss a signal that arrives just before `input` blocks.
READER = """
import signal
signal.signal(signal.SIGINT, signal.SIG_DFL)
print("read" + "y", flush=True)
while True:
    print(input().upper(), flush=True)
"""


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize("is_in_script", [False, True], ids=["job", "script"])
def test_a_command_reads_the_terminal_and_obeys_ctrl_z_and_ctrl_c(site, tmp_path, is_in_script):
    (tmp_path / "reader.py").write_text(READER)
    line = shlex.join([*RAFT_LOCK, "--ttl", "600", "--", sys.executable, f"{tmp_path}/reader.py"])
    if is_in_script:
        line = shlex.join(["sh", "-c", f"{line}; exit $?"])
    shell = Shell(site)
    shell.type(f"{line}\n")
    shell.expect("ready")
    shell.type("first\n")
    shell.expect("FIRST")

    shell.type("\x1a")
    shell.expect("Stopped")
    site.assert_held()
    shell.type("fg\nsecond\n")
    shell.expect("SECOND")

    shell.type("\x03")
    shell.expect("prompt>")
    shell.type("echo status $?\n")
    shell.expect("status 130")


def test_the_command_inherits_the_callers_file_descriptors_and_no_others(site):
    def run(prefix):
        script = f"{prefix} sh -c 'cat <&7; ls /proc/self/fd' 7<<EOF\nhello\nEOF"
        return subprocess.check_output(
            ["sh", "-c", script], env=site.environment, timeout=WAIT_TIMEOUT
        )

    assert run(shlex.join([*RAFT_LOCK, "--"])) == run("")


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize("has_terminal", [False, True], ids=["relayed", "direct"])
def test_ctrl_c_also_ends_the_bash_script_that_runs_raft_lock(site, tmp_path, has_terminal):
    reader = READER if has_terminal else READER.replace("input()", "signal.pause()")
    (tmp_path / "reader.py").write_text(reader)
    line = shlex.join([*RAFT_LOCK, "--ttl", "600", "--", sys.executable, f"{tmp_path}/reader.py"])
    shell = Shell(site)
    shell.type(shlex.join(["bash", "-c", f"{line}; touch {tmp_path}/continued"]) + "\n")
    shell.expect("ready")
    if has_terminal:
        shell.type("first\n")
        shell.expect("FIRST")

    shell.type("\x03")

    shell.expect("prompt>")
    assert not (tmp_path / "continued").exists()
    with site.shared.lock("report", wait=0):
        pass
