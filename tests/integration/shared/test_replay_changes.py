"""Test which objects a replay changes on behalf of a step, and what it leaves in them."""

import functools
import logging
import types

import pytest

from raft.shared import sleep, step
from raft.testing import check_replay
from tests.integration.shared.replay_driver import Driver

QUEUES = {"mail": []}
SERVICE = types.SimpleNamespace(outbox=[])
PACKAGE = types.ModuleType("package")
PACKAGE.mail = types.ModuleType("package.mail")
PACKAGE.mail.outbox = []


class Mailer:
    outbox = []  # noqa: RUF012 - shared on purpose


@functools.cache
def cached_outbox():
    return []


@pytest.mark.parametrize(
    "get_outbox",
    [
        lambda: QUEUES["mail"],
        lambda: SERVICE.outbox,
        lambda: Mailer().outbox,
        lambda: PACKAGE.mail.outbox,
        cached_outbox,
    ],
)
def test_a_replay_changes_only_the_objects_of_its_own_execution(get_outbox):
    driver = Driver()

    def enqueue(outbox, sent):
        outbox.append(mail := {"to": "ann"})
        sent.append(mail)

    def function():
        step(enqueue, get_outbox(), sent := [])
        step(get_outbox().append, "second")
        sleep(1)
        return sent

    driver.start(function)
    driver.attempt()
    get_outbox().clear()

    assert (driver.finish().result, get_outbox(), driver.findings) == ([{"to": "ann"}], [], [])


def test_a_replay_warns_and_leaves_alone_a_shared_list_that_it_had_to_create():
    driver = Driver()

    def function():
        step(cached_outbox().append, "mail")
        sleep(1)

    driver.start(function)
    driver.attempt()
    cached_outbox.cache_clear()  # as in a new process

    assert (driver.finish().state, cached_outbox(), driver.kinds()) == ("done", [], ["record"])


def test_a_list_that_was_logged_still_belongs_to_the_execution(caplog):
    log = logging.getLogger(__name__)

    def function():
        log.warning("rows=%s", rows := [])
        step(rows.append, 1)
        return rows

    assert (check_replay(function), bool(caplog.records)) == ([1], True)


class Page(list):
    number = 1


class Context(dict):
    __slots__ = ("number",)


@pytest.mark.parametrize("cls", [Page, Context])
def test_a_replay_warns_of_an_attribute_that_a_step_assigned_on_a_container(cls):
    driver = Driver()

    def function():
        step(setattr, cls(), "number", 2)
        sleep(1)

    assert (driver.execute(function).state, driver.kinds()) == ("done", ["record"])


class AttributeDict(dict):
    def __init__(self):
        self.__dict__ = self


def test_a_replay_repeats_an_attribute_that_is_an_item_of_its_dict():
    driver = Driver()

    def function():
        step(setattr, context := AttributeDict(), "number", 2)
        sleep(1)
        return context.number

    assert (driver.execute(function).result, driver.findings) == (2, [])
