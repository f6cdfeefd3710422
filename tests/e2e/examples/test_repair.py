"""Test the manual's recovery script. test_operator_mistakes.py has its refusals."""

import json
import runpy
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.cli.admin import EXIT_FAILED
from raft.cli.main import main
from raft.errors import InvalidConfigurationError
from raft.transport.listening import split_address
from tests.integration.cli.hosts import REPAIR_SCRIPT
from tests.integration.stopped_hosts import ALL, hosts_after

ROOT = Path(__file__).resolve().parents[3]
TWO_LOST = "form, lose n2 n3, stop n1"
EMBEDDED = """
import raft
from examples.board import Board
from raft.shared import Shared, SharedMachine

with raft.embed(SharedMachine(Board())) as node:
    Shared(node).counter("visits").add()
"""

pytestmark = pytest.mark.timeout(90)


def test_the_example_is_the_script_of_the_manual():
    _docstring, code = REPAIR_SCRIPT.split("\n\n", 1)

    assert f"# repair.py\n{code}```" in (ROOT / "docs/backup.md").read_text()


@pytest.mark.parametrize("steps", [TWO_LOST, f"{TWO_LOST}, repair n1 recover n1"])
def test_the_dry_run_agrees_with_the_command_and_changes_nothing(tmp_path, capsys, steps):
    with hosts_after(steps)(tmp_path) as hosts:
        before = hosts.state()

        hosts.repair("n1", "dry run")
        (line,) = capsys.readouterr().out.splitlines()

        assert hosts.state() == before
        assert main(["recover"]) == 0
        assert capsys.readouterr().out.startswith(line)


def test_the_dry_run_does_not_create_a_mistyped_folder(tmp_path, caplog):
    with hosts_after("")(tmp_path) as hosts, pytest.raises(SystemExit, match="n1 has no data"):
        hosts.repair("n1", "dry run")

    assert not (tmp_path / "n1").exists()
    assert f"FOLDER folder={tmp_path / 'n1'}" in caplog.text


def test_members_that_a_shell_has_cut_found_no_second_cluster(tmp_path):
    with hosts_after("form, lose n1")(tmp_path) as hosts:
        cut = f"n1={hosts.members['n1']},"

        assert "cut it at a space" in hosts.run_script("bootstrap", ["n1"], MEMBERS=cut)
        assert not (tmp_path / "n1").exists()


def test_a_recovery_refuses_members_that_a_shell_has_cut(tmp_path):
    with hosts_after(TWO_LOST)(tmp_path) as hosts:
        before, cut = hosts.state(), f"n1={hosts.members['n1']},"

        assert "cut it at a space" in hosts.run_command(["n1"], MEMBERS=cut)
        assert "cut it at a space" in hosts.run_script("recover", ["n1"], MEMBERS=cut)
        assert hosts.state() == before


def test_a_starting_voter_blocks_a_recovery_until_it_is_stopped(tmp_path):
    with hosts_after(TWO_LOST)(tmp_path) as hosts:
        with socket.create_server(split_address(hosts.members["n2"])):
            refusal = hosts.run_script("recover", ["n1"], "n1")
        assert "n2 accepts connections but does not answer" in refusal

        hosts.repair("n1", "recover", "n1")

        assert hosts.outcome() == "n1"


@pytest.mark.parametrize("other", ["id", "address"])
def test_members_that_contradict_the_variable_are_refused(tmp_path, monkeypatch, other):
    monkeypatch.setattr(sys, "argv", ["repair.py", "peers.json"])
    with hosts_after(TWO_LOST)(tmp_path) as hosts:
        peers = [{"id": name, "address": address} for name, address in hosts.members.items()]
        peers[1][other] = free_address()
        (tmp_path / "peers.json").write_text(json.dumps(peers))
        hosts.log_in("n1")

        with pytest.raises(InvalidConfigurationError, match="but MEMBERS has n2 at"):
            runpy.run_path(ROOT / "examples/repair.py")
        assert main(["recover", "--yes", "--peers", "peers.json"]) == EXIT_FAILED

        assert not list(tmp_path.glob("n1/before-recovery-*"))


def test_the_script_accepts_the_variables_that_the_node_accepts(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["repair.py"])
    with hosts_after(TWO_LOST)(tmp_path) as hosts:
        hosts.log_in("n1", HOST="'n1'", MEMBERS=f'"n1 = {hosts.members["n1"]}"')

        runpy.run_path(ROOT / "examples/repair.py")

        assert hosts.outcome() == "n1"


@pytest.mark.parametrize(
    ("steps", "silent"), [("", ["n2, n3"]), ("start n2", ["n3"]), ("start n2 n3", [])]
)
def test_a_bootstrap_warns_of_the_members_that_did_not_answer(tmp_path, caplog, steps, silent):
    with hosts_after(steps)(tmp_path) as hosts:
        hosts.repair("n1", "bootstrap", *ALL)

    warnings = [each for each in caplog.messages if "did not answer" in each]
    assert [each.partition("members=")[2] for each in warnings] == silent


def test_the_advice_after_a_bootstrap_beside_a_stopped_survivor_keeps_its_writes(tmp_path, caplog):
    with hosts_after(TWO_LOST)(tmp_path) as hosts:
        hosts.repair("n2", "bootstrap", *ALL)
        assert f"rename {tmp_path / 'n2'}" in caplog.text

        (tmp_path / "n2").rename(tmp_path / "unused")
        hosts.repair("n1", "recover", "n1")

        assert hosts.outcome() == "n1"


def test_the_script_names_the_variable_if_the_service_embeds_another_state_machine(tmp_path):
    variables = {
        "PYTHONPATH": str(ROOT),
        "HOST": "n1",
        "MEMBERS": f"n1={free_address()}",
        "FOLDER": str(tmp_path / "n1"),
        "RAFT_APP": "examples.board:Board",
    }
    run = partial(subprocess.run, cwd=tmp_path, env=variables, text=True, timeout=40)
    run([sys.executable, "-c", EMBEDDED], check=True)

    recovery = run([sys.executable, "-c", REPAIR_SCRIPT], capture_output=True)

    assert "wrong state machine" in recovery.stderr
    assert "from RAFT_APP=examples.board:Board" in recovery.stderr
