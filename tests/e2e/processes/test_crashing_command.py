"""Test that an operator can find and repair a command that ends or blocks the process."""

import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

from raft import RaftClient, RaftError
from raft.testing.cluster import wait_for
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host, start_hosts

pytestmark = pytest.mark.timeout(120)

SHOP = """
import ctypes, os, re, resource, signal, threading

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

def decode_image():
    {fault}

class Shop:
    count = 0

    def apply(self, log):
        if log.data == b"bad image":
            print("decoding", flush=True)
            decode_image()
        self.count += 1
        return [log.index, self.count]

    def snapshot(self):
        return b"%d" % self.count

    def restore(self, reader):
        self.count = int(reader.read())
"""
SEGFAULT, HANG = "ctypes.string_at(0)", "threading.Event().wait()"
VARIABLES = {"RAFT_RELEASE": "v1", "PYTHONDONTWRITEBYTECODE": "1"}


def write_shop(folder, fault):
    (folder / "shop.py").write_text(SHOP.format(fault=fault))


def send_bad_image(host):
    """Send a good command and then the bad one, and return the index of the bad one."""
    host.until(RaftClient.is_ready, "it was ready")
    with RaftClient(host.address) as client:
        index, _ = client.call(b"image", WAIT_TIMEOUT)
        with suppress(RaftError):
            client.call(b"bad image", 1)
    return index + 1


@pytest.mark.parametrize("fault", [SEGFAULT, "os._exit(3)", "os.kill(os.getpid(), signal.SIGKILL)"])
@pytest.mark.full(keep=1)
def test_a_crash_names_its_entry_and_a_second_one_blames_it(tmp_path, fault):
    write_shop(tmp_path, fault)
    with Host(tmp_path, program="shop:Shop", **VARIABLES) as host:
        named = f"last seen applying entry {send_bad_image(host)},"
        assert host.wait() != 0
        assert ("in decode_image" in host.output()) == (fault == SEGFAULT)
        report = host.command("inspect", "n1")
        assert named in report
        assert "probably the cause" not in report

        host.start()
        assert host.wait() != 0

        assert named in host.output()
        for command in ["doctor"], ["inspect", "n1"]:
            report = " ".join(host.command(*command).split())
            assert named in report
            assert "ended there 2 times, so that command is probably the cause" in report


def test_a_kill_between_commands_names_no_entry(tmp_path):
    write_shop(tmp_path, "pass")
    with Host(tmp_path, program="shop:Shop", **VARIABLES) as host:
        send_bad_image(host)
        host.until(lambda client: client.call(b"image"), "it applied a command")
        host.kill()

        assert "applying" not in host.command("inspect", "n1") + host.command("doctor")


def test_a_hanging_command_is_logged_and_the_node_still_stops(tmp_path):
    write_shop(tmp_path, HANG)
    config = "shutdown_timeout=4"
    with Host(tmp_path, program="shop:Shop", RAFT_CONFIG=config, **VARIABLES) as host:
        index = send_bad_image(host)
        host.wait_for(lambda: "in decode_image" in host.output(), "it logged a traceback")
        assert f"still applying entry {index} " in host.output()

        host.stop()

        assert f"applying entry {index}," in host.command("inspect", "n1")


def test_a_command_that_holds_the_gil_can_be_found(tmp_path):
    write_shop(tmp_path, "re.match('(a+)+$', 'a' * 99 + 'b')")
    with Host(tmp_path, program="shop:Shop", **VARIABLES) as host:
        try:
            index = send_bad_image(host)
            host.process.send_signal(signal.SIGUSR1)
            host.wait_for(lambda: "in decode_image" in host.output(), "it printed a traceback")
        finally:
            host.kill()

        assert f"applying entry {index}," in host.command("inspect", "n1")


@pytest.mark.parametrize("fault", [SEGFAULT, HANG])
@pytest.mark.full(keep=1)
def test_the_procedure_of_the_manual_repairs_a_cluster(tmp_path, fault):
    write_shop(tmp_path, fault)
    manual = (ROOT / "docs/messages.md").read_text()
    show = re.search(r"raft (inspect \S+ --log \| grep \^52,)", manual)[1]
    with ExitStack() as stack:
        hosts = start_hosts(tmp_path, "shop:Shop", RAFT_CONFIG="shutdown_timeout=1", **VARIABLES)
        for host in hosts:
            stack.enter_context(host).until(RaftClient.is_ready, "it was ready")
        index = send_bad_image(hosts[0])
        wait_for(lambda: sum("decoding" in i.output() for i in hosts) > 1, WAIT_TIMEOUT)

        shown = ""
        for host in hosts:
            host.stop()
            words = show.replace("/var/lib/shop/raft", host.name).replace("52", str(index))
            script = ["sh", "-c", f'"$0" -m raft {words}', sys.executable]
            done = subprocess.run(script, cwd=tmp_path, env=host.environment, capture_output=True)
            shown += done.stdout.decode()
        assert "bad image" in shown
        write_shop(tmp_path, "raise ValueError('not an image')")
        for host in hosts:
            host.start()

        for count, host in enumerate(hosts, 2):
            host.until(RaftClient.is_ready, "it was repaired")
            assert host.until(lambda client: client.call(b"image"), "a write")[1] == count
            assert "applying" not in host.command("doctor")
