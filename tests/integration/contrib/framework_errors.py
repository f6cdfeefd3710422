"""Check that a view gives the same response whether it raises an error or the state machine does.

`test_framework_errors.py` runs this as a program, because it configures Django. The node runs in a
child process.
"""

import asyncio
import datetime
import decimal
import subprocess
import sys
from pathlib import Path

import django
import fastapi
import flask
from django.conf import settings
from django.core import validators
from django.core.exceptions import PermissionDenied, ValidationError
from django.db import models
from django.http import Http404, JsonResponse
from django.test import Client
from django.urls import path
from django.utils.translation import gettext_lazy, ngettext_lazy
from starlette.exceptions import HTTPException
from werkzeug.datastructures import ImmutableMultiDict, WWWAuthenticate

from raft import ExactlyOnce, RaftClient
from raft.contrib.flask import handle_errors
from raft.endpoint import Endpoint
from raft.testing.cluster import Cluster

settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None},
    ROOT_URLCONF=__name__,
)
django.setup()

from rest_framework import exceptions, serializers  # noqa: E402 - it reads the settings
from rest_framework.response import Response  # noqa: E402 - it reads the settings
from rest_framework.views import APIView  # noqa: E402 - it reads the settings


class Item(models.Model):
    name = models.CharField(max_length=5)
    price = models.DecimalField(max_digits=3, decimal_places=1)
    size = models.CharField(max_length=1, choices=[("S", "small")])

    class Meta:
        app_label = "shop"


class Line(serializers.Serializer):
    name = serializers.CharField(max_length=2)
    count = serializers.IntegerField(min_value=1)


class Order(serializers.Serializer):
    lines = Line(many=True)
    email = serializers.EmailField()


class SoldOutError(exceptions.APIException):
    status_code, default_detail, default_code = 409, gettext_lazy("Sold out."), "sold_out"


def throw(error):
    raise error


def invalid(message, params):
    throw(ValidationError(message, "odd", params))


def abort_with_cookie():
    with flask.Flask(__name__).app_context():
        response = flask.make_response({"left": 0}, 409, [("X-Tag", "a"), ("X-Tag", "b")])
    response.set_cookie("seen", "1")
    flask.abort(response)


PLAIN = {"price": decimal.Decimal("1.50"), "day": datetime.date(2026, 1, 2)}
DJANGO = {
    "single": lambda: invalid(gettext_lazy("100% wrong"), None),
    "list": lambda: throw(ValidationError(["a", ValidationError("%(n)d", "b", {"n": 1})])),
    "dict": lambda: throw(ValidationError({"a": ["x", ValidationError("y", "why")]})),
    "plural": lambda: validators.MaxLengthValidator(5)("peppermint"),
    "singular": lambda: validators.MaxLengthValidator(1)("tea"),
    "percent": lambda: invalid(ngettext_lazy("%(n)d%% is", "%(n)d%% are", "n"), {"n": 2}),
    "number": lambda: invalid(ngettext_lazy("%d cup", "%d cups"), 2),
    "plain": lambda: invalid("%(price).1f %(price)r on %(day)s", PLAIN),
    "model": lambda: invalid("%(item)s", {"item": Item(pk=1)}),
    "repr": lambda: invalid("%(item)r", {"item": Item(pk=1)}),
    "models": lambda: invalid("%s at %s", ([Item(pk=1)], datetime.time(12))),
    "full_clean": lambda: Item(name="peppermint", price="1.234", size="X").full_clean(),
    "404": lambda: throw(Http404("no such item")),
    "403": lambda: throw(PermissionDenied("not yours")),
}
REST = {
    "nested": lambda: Order(data={"lines": [{"name": "tea"}]}).is_valid(raise_exception=True),
    "code": lambda: throw(exceptions.ValidationError("Too late.", "late")),
    "not_found": lambda: throw(exceptions.NotFound()),
    "throttled": lambda: throw(exceptions.Throttled(30)),
    "custom": lambda: throw(SoldOutError()),
}
FLASK = {
    "abort": lambda: flask.abort(404),
    "description": lambda: flask.abort(409, description="Sold <out>"),
    "response": lambda: flask.abort(flask.Response("Pay first", 402)),
    "make_response": abort_with_cookie,
    "redirect": lambda: flask.abort(flask.redirect("/login")),
    "both": lambda: flask.abort(403, response=flask.Response("No", 403)),
    "401": lambda: flask.abort(401, www_authenticate=WWWAuthenticate("basic", {"realm": "shop"})),
    "405": lambda: flask.abort(405, ["GET", "PUT"]),
    "429": lambda: flask.abort(429, retry_after=30),
    "form": lambda: ImmutableMultiDict()["name"],
}
STARLETTE = {"headers": lambda: throw(HTTPException(409, {"left": 0}, {"X-Tag": "a"}))}
CASES = DJANGO | REST | FLASK | STARLETTE


class Failing:
    def apply(self, log):
        self.query(log.data)

    def query(self, question):
        CASES[question.decode()]()

    def snapshot(self):
        return b""

    def restore(self, reader):
        pass


WAYS = {
    "local": lambda name: CASES[name](),
    "call": lambda name: client.call(name.encode(), operation_id=name),
    "retry": lambda name: client.call(name.encode(), operation_id=name),
    "query": lambda name: client.query(name.encode()),
}


def django_view(request, way, name):
    try:
        WAYS[way](name)
    except ValidationError as error:
        fields = error.update_error_dict({})
        found = {key: [(each.messages, each.code) for each in fields[key]] for key in fields}
        return JsonResponse({"fields": found, "text": str(error)}, status=400)


class RestView(APIView):
    def get(self, request, way, name):
        WAYS[way](name)

    def handle_exception(self, error):
        usual = super().handle_exception(error)
        found = [usual.data, error.get_codes(), error.get_full_details(), str(error)]
        return Response(found, usual.status_code, headers=usual.headers)


urlpatterns = [path("django/<way>/<name>", django_view), path("<way>/<name>", RestView.as_view())]


def ask_django(url):
    response = Client().get(url)
    return response.status_code, dict(response.headers), response.content


def ask_flask(url):
    app = flask.Flask(__name__)
    handle_errors(app)
    app.add_url_rule("/<way>/<name>", "view", lambda way, name: WAYS[way](name))
    response = app.test_client().get(url)
    return response.status_code, list(response.headers), response.data


def ask_starlette(url):
    app, sent = fastapi.FastAPI(), []
    app.get("/{way}/{name}")(lambda way, name: WAYS[way](name))

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": "GET", "path": url, "headers": [], "query_string": b""}
    asyncio.run(app(scope, None, send))
    return sent[0]["status"], sent[0]["headers"], sent[1]["body"]


def find_differences():
    for cases, ask in (
        (DJANGO, lambda url: ask_django(f"/django{url}")),
        (REST, ask_django),
        (FLASK, ask_flask),
        (STARLETTE, ask_starlette),
    ):
        for name in cases:
            wanted = ask(f"/local/{name}")
            assert 300 <= wanted[0] < 500, (name, wanted)
            for way in ("call", "retry", "query"):
                try:
                    got = ask(f"/{way}/{name}")
                except Exception as error:  # noqa: BLE001 - Django's test client raises it
                    got = error
                if got != wanted:
                    yield f"{name} by {way}: expected {wanted}, got {got!r}"


def serve(socket):
    with (
        Cluster(1, make_fsm=lambda: ExactlyOnce(Failing())) as cluster,
        Endpoint(cluster.leader().node, socket),
    ):
        print("ready", flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    socket = Path(sys.argv[1])
    if sys.argv[2:] == ["serve"]:
        serve(socket)
    else:
        command = [sys.executable, __file__, socket, "serve"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
            assert node.stdout.readline()
            with RaftClient(socket) as client:
                print(*find_differences(), sep="\n", end="")
