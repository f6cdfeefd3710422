import os

from django.tasks import task

from raft.shared import sleep, step, step_key, wait_for


def charge():
    return [step_key(), os.environ["WORKER"]]


@task
def add(one, other=0):
    return one + other


@task(queue_name="mail", takes_context=True)
async def send(context, to):
    return [to, context.attempt]


@task
def fail():
    raise KeyError("no address")


@task
def sell():
    first = step(charge)
    answer = wait_for("approved")
    sleep(0.01)
    return [first, answer, step(charge)]
