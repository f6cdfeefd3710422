"""Test the error responses and logging of the web framework integrations."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from flask import Flask

from raft import errors
from raft.contrib.flask import handle_errors
from tests.support.requests import first_answer_to

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (errors.NotLeaderError("x", "n1", "10.0.0.1:7000"), 503, "This attempt had no effect"),
        (errors.EnqueueTimeoutError("x"), 503, "This attempt had no effect"),
        (errors.pending_restore_error(), 503, "try again"),
        (errors.SnapshotError("the FSM could not be restored"), 500, "went wrong"),
        (errors.ResultTimeoutError("x"), 504, "may or may not have succeeded"),
        (errors.ShutdownOutcomeUnknownError("x"), 504, "may or may not have succeeded"),
        (errors.CommandTooLargeError("x"), 413, "too large"),
        (errors.OperationIDError("x"), 422, "same id"),
        (errors.NoSuchServerError("x"), 409, "not possible"),
        (errors.DeadlockError("x"), 500, "went wrong"),
    ],
)
def test_an_error_has_a_status_and_a_sentence_without_names(
    error: errors.RaftError, status: int, text: str
) -> None:
    answer = first_answer_to(error)

    assert answer.status == status
    assert text in answer.text
    assert "n1" not in answer.text
    assert ("Retry-After" in answer.headers()) == (status == 503)


REFUSALS = [
    kind
    for kind in vars(errors).values()
    if isinstance(kind, type)
    and issubclass(kind, (errors.NotAppliedError, errors.InvalidConfigurationError))
]


@pytest.mark.parametrize("kind", REFUSALS)
def test_a_refusal_does_not_deny_an_earlier_attempt(kind: type[errors.RaftError]) -> None:
    text = first_answer_to(kind("x")).text

    assert "This attempt had no effect" in text
    assert "nothing" not in text.lower()


def test_an_id_conflict_says_that_the_earlier_request_may_have_succeeded() -> None:
    assert "may have succeeded" in first_answer_to(errors.OperationIDError("x")).text


def test_flask_answers_and_logs(caplog: pytest.LogCaptureFixture) -> None:
    app = Flask("shop")
    handle_errors(app)

    @app.get("/")
    def fail() -> str:
        raise errors.NotLeaderError("n2 does not lead", "n1", "10.0.0.1:7000")

    answer = app.test_client().get("/")

    assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")
    assert "the leader is n1" in caplog.text


def test_flask_logs_the_timeouts_of_an_overload_once_and_other_errors_always(caplog) -> None:
    app, raised = Flask("shop"), [errors.EnqueueTimeoutError, errors.CommandTooLargeError] * 5
    handle_errors(app)

    @app.get("/")
    def fail() -> str:
        raise raised.pop()("x")

    statuses = [app.test_client().get("/").status_code for _ in range(10)]

    assert statuses == [413, 503] * 5
    assert (caplog.text.count("EnqueueTimeout"), caplog.text.count("CommandTooLarge")) == (1, 5)


def manage(*arguments: str, **environment: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "examples.django_app.manage", *arguments],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
    )
    return done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "address", "text"),
    [
        (["check"], "unix:///nowhere/raft.sock", "no issues"),
        (["check"], "n1:7000", "RAFT_SOCKET is invalid"),
        (["check"], "/nowhere/raft.sock,tcp://n1:7100", "followed by another address"),
        (["check"], "unix:///nowhere/a.sock, unix:///b.sock", "followed by another address"),
        (["check"], "/nowhere/a,b.sock", "no issues"),
        (["migrate", "--plan"], "", "RAFT_SOCKET is not set, and no development node is running"),
        (["check", "--deploy"], "unix:///nowhere/raft.sock", "no node is listening at /nowhere"),
        (["raft", "--help"], "unix:///nowhere/raft.sock", "show whether the cluster"),
    ],
)
def test_django_looks_before_it_starts(arguments: list[str], address: str, text: str) -> None:
    assert text in manage(*arguments, RAFT_SOCKET=address)


_COMPRESSED_EVENTS = """
from django.middleware.gzip import GZipMiddleware
from django.test import RequestFactory
from examples.django_app.urls import events

response = GZipMiddleware(events)(RequestFactory().get("/events", HTTP_ACCEPT_ENCODING="gzip"))
print(next(iter(response)))
"""


@pytest.mark.slow
def test_the_events_of_the_live_page_are_not_held_back_for_compression() -> None:
    output = manage("shell", "-c", _COMPRESSED_EVENTS, RAFT_SOCKET="unix:///nowhere/raft.sock")

    assert "retry: 1000" in output


_VIEW = """
import os
import django
from django.conf import settings
from django.http import HttpRequest
from raft import EnqueueTimeoutError

settings.configure(
    RAFT_SOCKET="unix:///nowhere/raft.sock",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
from raft.contrib.django import client, errors

middleware = errors(lambda request: middleware.process_exception(request, EnqueueTimeoutError("x")))
answer = middleware(HttpRequest())
print(answer.status_code, answer["Retry-After"])
print(middleware.process_exception(HttpRequest(), ValueError("x")), client() is client())

from django.db import transaction
from raft.client import RaftClient
from raft.contrib.django import call_on_commit

def fail(*_, **__):
    raise EnqueueTimeoutError("no node")

RaftClient.call = fail
try:
    with transaction.atomic():
        call_on_commit(b"1")
except Exception as error:
    print(type(error).__name__)
"""


@pytest.mark.slow
def test_django_answers_errors_of_this_library_alone() -> None:
    done = subprocess.run(
        [sys.executable, "-c", _VIEW], cwd=ROOT, capture_output=True, text=True, timeout=9
    )

    assert done.stdout.splitlines() == ["503 1", "None True", "OutcomeUnknownError"]


_OVERLOADED_SITE = """
import logging, sys
import django
from django.conf import settings
from django.test import Client
from django.urls import path
from raft import EnqueueTimeoutError

def view(request):
    raise EnqueueTimeoutError("x")

urlpatterns = [path("", view)]
settings.configure(
    ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"], MIDDLEWARE=["raft.contrib.django.errors"]
)
django.setup()
logging.basicConfig(stream=sys.stdout, format="%(name)s")
client = Client()
print({client.get("/").status_code for _ in range(20)})
"""


@pytest.mark.slow
def test_django_logs_no_line_for_each_timeout_of_an_overload() -> None:
    done = subprocess.run(
        [sys.executable, "-c", _OVERLOADED_SITE],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=9,
    )

    assert done.stdout.splitlines() == ["raft.contrib.django", "django.request", "{503}"]
