"""Test that the names which `raft` imports on first use survive a fork."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.fresh

PRELUDE = """
import os, signal, sys, threading
import raft

def fork_and_use(*names):
    if (child := os.fork()) == 0:
        signal.alarm(20)
        for name in names:
            getattr(raft, name)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, "the child hung"

def on_import(prefix, action):
    '''Call `action` once, inside the next import of a module whose name has this prefix.'''
    def profile(frame, event, _):
        if frame.f_code.co_name == "<module>" and frame.f_globals["__name__"].startswith(prefix):
            sys.setprofile(None)
            action()
    sys.setprofile(profile)

def use_on_a_thread(*names, prefix="raft."):
    '''Return a thread that is in the middle of the first use of these names.'''
    under_way = threading.Event()
    def use():
        on_import(prefix, under_way.set)
        for name in names:
            getattr(raft, name)
        under_way.set()
    thread = threading.Thread(target=use)
    thread.start()
    assert under_way.wait(20)
    return thread
"""
ONE_NAME_PER_MODULE = (
    *("Raft", "recover_cluster", "ExactlyOnce", "FileSnapshotStore", "RaftClient"),
    *("TCPTransport", "embed", "open_node", "open_stores"),
)


def run(program: str) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=40, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", ONE_NAME_PER_MODULE)
@pytest.mark.full(keep=2)
def test_a_child_can_use_a_name_that_another_thread_was_importing(name):
    run(f"use_on_a_thread({name!r}); fork_and_use({name!r})")


def test_a_child_can_use_a_subpackage_that_another_thread_was_importing():
    # Python prints a harmless error if this module registers its fork hooks during a fork.
    run("import concurrent.futures.thread; use_on_a_thread('shared'); fork_and_use('shared')")


def test_a_fork_waits_for_the_imports_that_follow_the_first():
    names = "'ExactlyOnce', 'TCPTransport', 'Raft', 'open_node'"

    run(f"use_on_a_thread({names}); fork_and_use({names})")


def test_the_importing_thread_itself_can_fork():
    run("on_import('raft.node', lambda: fork_and_use('ExactlyOnce')); raft.Raft")


def test_a_fork_does_not_wait_for_a_thread_that_needs_the_forking_thread_s_import():
    run(
        """
def fork_while_needed():
    use_on_a_thread("open_node", prefix="raft.folder")
    fork_and_use()

on_import("raft.node", fork_while_needed)
raft.Raft, raft.open_node
"""
    )
