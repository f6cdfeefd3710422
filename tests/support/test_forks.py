"""A program that the fork server starts behaves like one in a fresh interpreter."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

# The program never imports the command line itself.
IS_FORKED = "import raft, sys; print('raft.cli.serve' in getattr(sys, 'modules'), flush=True)\n"
FACTS = """
import os
print(sys.argv, sys.orig_argv, sys.path, os.getcwd(), sorted(os.environ.items()), __name__)
print(globals().get("__file__"), os.getppid(), os.getpgrp(), sorted(os.listdir("/proc/self/fd")))
for stream in sys.stdin, sys.stdout, sys.stderr:
    print(stream, type(stream.buffer), stream.errors, stream.line_buffering, stream.write_through)
print(input(), file=sys.stderr)
sys.exit(7)
"""


@pytest.fixture(autouse=True)
def needs_server(fork_server):
    if not fork_server:
        pytest.skip("this run uses fresh interpreters")


def is_forked(*flags, first="", **options):
    output = subprocess.check_output([sys.executable, *flags, "-c", first + IS_FORKED], **options)
    return {b"True\n": True, b"False\n": False}[output]


@pytest.mark.parametrize(
    "words", [["-c", IS_FORKED + FACTS], ["-u", "examples/a.py"], ["-P", "-m", "examples.a"]]
)
def test_a_program_sees_the_same_process(tmp_path, words):
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/a.py").write_text(IS_FORKED + FACTS)
    environment = os.environ | {"PYTHONPATH": ".", "PYTHONUNBUFFERED": "", "WORD": "a=é"}
    options = {"cwd": tmp_path, "env": environment, "capture_output": True, "input": b"hello"}
    command = [sys.executable, *words, "one", "-x"]

    forked = subprocess.run(command, **options)
    fresh = subprocess.run(command, preexec_fn=lambda: None, **options)

    assert forked.stdout.startswith(b"True\n")
    assert forked.stdout.replace(b"True", b"False", 1) == fresh.stdout
    assert (forked.returncode, forked.stderr) == (fresh.returncode, fresh.stderr) == (7, b"hello\n")


def test_signals_reach_the_program_itself():
    command = [sys.executable, "-c", IS_FORKED + "input()"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, start_new_session=True, **pipes) as process:
        assert os.getsid(process.pid) == process.pid
        assert process.stdout.readline() == b"True\n"

        process.send_signal(signal.SIGSTOP)
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_a_program_inherits_a_changed_umask():
    before = os.umask(0o027)
    try:
        program = IS_FORKED + "import os; print(os.umask(0))"
        assert subprocess.check_output([sys.executable, "-c", program]) == b"True\n%d\n" % 0o027
    finally:
        os.umask(before)


def test_what_a_fork_cannot_reproduce_gets_a_fresh_interpreter(tmp_path: Path):
    assert is_forked(cwd=tmp_path)
    assert not is_forked("-O")
    assert not is_forked(first="import cbor2; cbor2.patched = True\n")
    assert not is_forked(env=os.environ | {"PYTHONHASHSEED": "12345"})

    (tmp_path / "sitecustomize.py").touch()
    assert not is_forked(cwd=tmp_path)


@pytest.mark.fresh
def test_a_marked_test_gets_fresh_interpreters():
    assert not is_forked()
