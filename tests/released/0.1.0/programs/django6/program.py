"""docs/functions.md: Django's tasks, both new ones and those that 0.1.0 has stored.

`python program.py --record` made tasks.raft and tasks.json with 0.1.0.
"""
import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
os.environ.pop("RAFT_SOCKET", None)
django.setup()

from django.conf import settings
from django.tasks import task_backends
from django.utils import timezone
from shop.tasks import add, fail, sell, send

from raft.contrib.django import client
from raft.shared import Shared

shared = Shared(settings.RAFT_SOCKET, timeout=60)


@contextmanager
def manage(*arguments, **variables):
    command = [sys.executable, "manage.py", "raft", *arguments]
    process = subprocess.Popen(command, env=os.environ | variables, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait(60)


def until(condition):
    deadline = time.monotonic() + 40
    while not condition():
        assert time.monotonic() < deadline, "the tasks do not reach the expected state"
        time.sleep(0.02)


def enqueue():
    """Leave a task in each state, and return their ids."""
    with manage("work", WORKER="first"):
        results = {"done": add.enqueue(1, other=2), "failed": fail.enqueue(), "waiting": sell.enqueue()}
        until(lambda: [shared.run(int(each.id)).look().state for each in results.values()] == list(results))
    results["ready"] = send.using(priority=7).enqueue("Ada")
    results["other back end"] = add.using(backend="other").enqueue(4)
    results["deferred"] = add.using(run_after=timezone.now() + timedelta(days=1000)).enqueue(5)
    return {label: each.id for label, each in results.items()}


def result(ids, label):
    return task_backends["other" if label == "other back end" else "default"].get_result(ids[label])


def stored_form(ids):
    """Return what a worker of another release reads."""
    runs = {label: shared.run(int(id)).look() for label, id in ids.items()}
    return {label: [run.function, run.args, run.named, run.priority] for label, run in runs.items()}


def finish(ids):
    statuses = [str(result(ids, label).status) for label in ids]
    assert statuses == ["SUCCESSFUL", "FAILED", "READY", "READY", "READY", "READY"], statuses
    assert shared.run(int(ids["waiting"])).answer("approved", "yes")
    with manage("work", WORKER="second"):
        until(lambda: all(result(ids, label).is_finished for label in ids if label != "deferred"))
    values = [result(ids, label).return_value for label in ("done", "ready", "other back end", "waiting")]
    key = f"{ids['waiting']}-charge"
    assert values == [3, ["Ada", 1], 4, [[f"{key}-1", "first"], "yes", [f"{key}-2", "second"]]], values
    assert result(ids, "failed").errors[0].exception_class is KeyError
    assert (result(ids, "done").args, result(ids, "done").kwargs) == ([1], {"other": 2})
    assert not result(ids, "deferred").is_finished


with manage("serve"):
    until(Path("raft.sock").exists)
    ids = enqueue()
    if "--record" in sys.argv:
        client().save_backup(os.path.abspath("tasks.raft"))
        Path("tasks.json").write_text(json.dumps({"ids": ids, "stored": stored_form(ids)}, indent=1) + "\n")
        sys.exit()
    recorded = json.loads(Path("tasks.json").read_text())
    assert stored_form(ids) == recorded["stored"], f"tasks are stored in another form: {stored_form(ids)}"
    client().restore_backup(os.path.abspath("tasks.raft"))
    finish(recorded["ids"])
