"""docs/operating.md, functions.md and backup.md: `raft work`, `runs`, `run`, `lock`, `shared`, and pipes."""
import io
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

from raft.cli.main import main

os.chdir(tempfile.mkdtemp())
os.environ.pop("RAFT_SOCKET", None)
Path("app.py").write_text('''
import os
from raft.shared import Shared, step, wait_for

shared = Shared(timeout=60)

def charge(order):
    if os.path.exists("broken"):
        raise KeyError("no card")
    return f"payment for {order}"

@shared.durable(tries=1)
def sell(order):
    return [step(charge, order), wait_for("approved")]
''')
sys.path.insert(0, os.getcwd())
from app import sell, shared

RAFT = [sys.executable, "-m", "raft"]


def raft(*arguments, status=0):
    """Do as `raft ARGUMENTS`, without a process for each."""
    text, errors = io.StringIO(), io.StringIO()
    with redirect_stdout(text), redirect_stderr(errors):
        found = main([str(each) for each in arguments])
    assert found == status, (arguments, found, text.getvalue(), errors.getvalue())
    return json.loads(text.getvalue()) if "--json" in arguments else text.getvalue() + errors.getvalue()


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


with open("serve.log", "w") as log:
    processes = [subprocess.Popen([*RAFT, "serve", "--json"], stdin=subprocess.DEVNULL, stderr=log)]
try:
    until(Path("data/raft.sock").exists)
    shared.dict("flags").update({"dark": True, "beta": False})
    assert Path("data/dev").is_dir()
    assert raft("shared", "dict/flags", "--json") == {"dark": True, "beta": False}
    assert raft("shared", "dict/flags", "d", "--json") == {"dark": True}
    assert raft("doctor", "--quiet") == ""

    raft("lock", "report", "--", "sh", "-c", "echo $RAFT_LOCK_TOKEN > token; exit 3", status=3)
    lock = shared.lock("report", ttl=600).__enter__()
    assert lock.token > int(Path("token").read_text()) > 0
    assert [row["part"] for row in raft("shared", "--json")["held"]] == ["lock/report"]
    assert raft("lock", "--wait", 0, "--quiet", "report", "--", "true", status=75) == ""
    assert raft("shared", "--free", "lock/report", "--json") == {"freed": 1}
    raft("lock", "--wait", 0, "--ttl", 30, "report", "--", "true")
    raft("lock", "--places", 2, "mailer", "--", "true")

    Path("broken").touch()
    first = sell.using(id="order 1").start(1)
    assert raft("runs", "--json")["functions"]["sell"]["ready"] == 1
    worker = subprocess.Popen([*RAFT, "work", "app:shared", "--threads", "2"], stderr=subprocess.DEVNULL)
    processes.append(worker)
    until(lambda: raft("runs", "--failed", "--json")["runs"])
    (row,) = raft("runs", "sell", "--json")["runs"]
    assert (row["number"], row["id"], row["state"]) == (first.number, "order 1", "failed")
    assert "no card" in raft("run", first.number)
    Path("broken").unlink()
    raft("run", first.number, "--repeat", "--after", 0)
    first.answer("approved", "yes")
    assert first.result(60) == ["payment for 1", "yes"]
    shown = raft("run", first.number, "--json")
    assert (shown["args"], shown["result"], shown["steps"][0]["name"]) == ([1], ["payment for 1", "yes"], "1 charge")
    assert raft("run", sell.start(2).number, "--cancel", "--json")["state"] == "failed"
    worker.terminate()
    assert worker.wait(60) == 0

    backup = subprocess.run([*RAFT, "backup", "-"], stdout=subprocess.PIPE, check=True).stdout
    shared.dict("flags").clear()
    subprocess.run([*RAFT, "restore", "-"], input=backup, capture_output=True, check=True)
    assert shared.dict("flags").get("dark") is True
finally:
    for process in reversed(processes):
        process.terminate()
        process.wait(60)
records = [json.loads(line) for line in Path("serve.log").read_text().splitlines()]
assert records and all(isinstance(record, dict) for record in records)
