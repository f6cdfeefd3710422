"""Durable functions that use Django's database. `test_django_databases.py` runs this program.

It needs its own process, because Django's settings are global. It prints its outcomes as JSON.
"""

import json
import sys
import threading
from contextlib import suppress

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.utils import timezone

from raft.shared import RunFailedError, Shared, SharedMachine, sleep, step
from raft.testing.cluster import Cluster

TIMEOUT = 20.0  # seconds
CASES = []
outages = set()
at_step, proceed = threading.Event(), threading.Event()


def sql(text, *values):
    with connection.cursor() as cursor:
        cursor.execute(text, values)
        return cursor.fetchall()


def write(row):
    sql("insert into rows values (%s)", row)


def read():
    return len(sql("select * from rows"))


def fail_once(name):
    if name not in outages:
        outages.add(name)
        raise ConnectionError


@CASES.append
def retry_inside():
    with transaction.atomic():
        step(write, "a")
        step(fail_once, "retry_inside")
        step(write, "b")


@CASES.append
def wait_inside():
    with transaction.atomic():
        step(write, "a")
        sleep(0.001)


@CASES.append
def error_before_the_commit():
    with transaction.atomic():
        step(write, "a")
        fail_once("error_before_the_commit")


@CASES.append
def replay_after_the_commit():
    with transaction.atomic():
        step(write, "a")
        step(write, "b")
    fail_once("replay_after_the_commit")
    sleep(0.001)
    with transaction.atomic():
        step(write, "c")


@CASES.append
def only_reads():
    with transaction.atomic():
        step(read)
        step(fail_once, "only_reads")
        sleep(0.001)
        step(write, "a")


@CASES.append
def handled_rollback():
    with suppress(KeyError), transaction.atomic():
        step(write, "a")
        raise KeyError
    step(fail_once, "handled_rollback")
    step(write, "b")


def write_and_undo():
    with transaction.atomic():
        write("a")
        transaction.set_rollback(True)


@CASES.append
def savepoint_of_the_step():
    with transaction.atomic():
        step(write_and_undo)
        sleep(0.001)


async def use_database():
    used = await sync_to_async(lambda: (write("a"), connection.connection)[1])()
    connections_used.append(used)
    return timezone.get_current_timezone_name()


connections_used = []


@CASES.append
def async_steps():
    with timezone.override("Asia/Tokyo"):
        zones = [step(use_database), step(use_database)]
    return [*zones, connections_used[0] is not connections_used[1]]


def hold():
    at_step.set()
    proceed.wait(TIMEOUT)


def deployment():
    with transaction.atomic():
        step(write, "a")
        step(hold)
        step(write, "b")


def outcome(run):
    try:
        result = run.result(TIMEOUT)
    except RunFailedError as error:
        result = type(error.__cause__).__name__
    rows = "".join(row for (row,) in sql("select * from rows"))
    sql("delete from rows")
    return [result, rows]


def main(path):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": path}
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["raft.contrib.django"])
    django.setup()
    sql("create table rows (name text)")
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        shared = Shared(cluster.leader().node, timeout=TIMEOUT)
        functions = [shared.durable(each, pause=0) for each in CASES]
        deployed = shared.durable(deployment)
        with shared.work(1) as worker:
            outcomes = {each.name: outcome(each.start()) for each in functions}
            run = deployed.start()
            at_step.wait(TIMEOUT)
            worker.stop(0)
            proceed.set()
            outcomes["deployment"] = outcome(run)
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(sys.argv[1])
