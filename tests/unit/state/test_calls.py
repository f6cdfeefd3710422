"""Direct calls, and the arguments that web views pass."""

import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Any
from unittest import mock

import pytest
from freezegun import freeze_time

from raft.state import StateMachine, command, query
from tests.unit.state.graphs import Link, Status, entry, restored


@dataclass
class Shop(StateMachine):
    rows: dict[str, Link] = field(default_factory=dict)

    @command
    def put(self, key: str, value: Any = None) -> Link:
        self.rows[key] = Link(value)
        return self.rows[key]

    @command
    def run(self, key: str, code: str) -> Any:
        return eval(code)

    @query
    def ask(self, code: str) -> Any:
        return eval(code)

    @query
    def typed(self, count: int = 0, rate: float | None = 0, status: Status = Status.OPEN) -> Any:
        return count, rate


def test_a_direct_call_copies_its_arguments_and_its_result():
    shop, value = Shop(), [1]
    shop.put("a", value).target.append(2)
    value.append(3)

    assert shop.rows["a"].target == [1]


def test_a_command_gets_the_real_objects_from_another_but_a_query_cannot_call_one():
    assert Shop().run("a", "self.put(key) is self.rows[key]")
    with pytest.raises(TypeError, match="query must not call the command put"):
        Shop().ask("self.put('a')")
    with pytest.raises(TypeError, match="no query 'put'"):
        Shop().query(Shop.put.encode("a"))


def test_a_subclass_can_extend_a_command():
    @dataclass
    class Loud(Shop):
        @command
        def put(self, key: str) -> Link:
            return super().put(key, Shop.ask(self, "'A'"))

    assert Loud().put("a").target == "A"


def test_now_is_the_time_of_the_entry_or_else_of_the_clock():
    result = Shop().apply(entry(Shop.run.encode("", "self.now")))
    assert Shop.run.decode(result) == datetime(2030, 3, 17, 17, 46, 40, 123456, UTC)
    shop = Shop()
    with freeze_time("2031-01-02"):
        shop.put("a", [shop.ask("self.now"), date.today()])

    at, day = restored(Shop(), shop).rows["a"].target
    assert (at, type(at), type(day)) == (datetime(2031, 1, 2, tzinfo=UTC), datetime, date)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"count": "3"}, "`count`: expected int, but got str"),
        ({"status": "open"}, r"`status`.* Status\(value\)"),
        ({"color": 1}, "Shop.typed.*'color'"),
    ],
)
def test_the_caller_refuses_a_wrong_argument_by_its_name(arguments, message):
    assert Shop().typed(1, 2) == (1, 2)
    with pytest.raises(TypeError, match=message):
        Shop.typed.encode(**arguments)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("setattr(self, 'total', 1)", "Shop.total would not be saved"),
        ("setattr(self.rows[key], 'note', 1)", r"Shop.rows\['0'\]: Link.note would not be saved"),
        ("setattr(self.rows[key], 'target', {1})", r"Shop.rows\['0'\].target: set"),
        ("[self.rows.keys()]", r"has run.* result\[0\]: dict_keys .* list\(\)"),
    ],
)
def test_a_direct_call_raises_for_a_value_that_cannot_be_stored(code, message):
    shop = Shop({str(number): Link() for number in range(100)})

    with pytest.raises((TypeError, AttributeError), match=message):
        shop.run("0", code)


VIEW = """
import django, pydantic, pytest
from django.conf import settings
settings.configure(USE_TZ=True, INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
from dataclasses import dataclass
from django import forms
from django.contrib.contenttypes.models import ContentType
from django.db import models
from django.http import QueryDict
from django.utils import functional, safestring, timezone, translation
from freezegun import freeze_time

with freeze_time("2031-01-01"):  # even the first import may be frozen
    from raft.state import StateMachine, command
    frozen = timezone.now()

Known, Other = (models.TextChoices(name, "RED") for name in ("Known", "Other"))

@dataclass
class Echo(StateMachine):
    color: Known = Known.RED

    @command
    def echo(self, value):
        return value

class Form(forms.Form):
    price, at, span = forms.DecimalField(), forms.DateTimeField(), forms.DurationField()
    colors, id = forms.MultipleChoiceField(choices=Known.choices), forms.UUIDField()

form = Form(QueryDict("price=1.50&at=2030-01-02 10:00&span=1:30&colors=RED&id=" + "1" * 32))
assert form.is_valid()
for value in form.cleaned_data, timezone.now(), timezone.localtime(), Known.RED:
    assert repr(Echo().echo(value)) == repr(value)
assert Echo().echo(frozen) == frozen
plain = [Other.RED, models.IntegerChoices("Size", "S").S, safestring.mark_safe("<b>")]
assert [(type(i), i) for i in Echo().echo(plain)] == [(str, "RED"), (int, 1), (str, "<b>")]
for value, message in [
    ({"owner": ContentType()}, "'owner'.*primary keys"),
    (translation.gettext_lazy("Yes"), "lazy translation"),
    (functional.SimpleLazyObject(str), "SimpleLazyObject"),
    (QueryDict(), "plain dict"),
    (pydantic.create_model("Item")(), "model_dump"),
]:
    with pytest.raises(TypeError, match=f"argument `value.*{message}"):
        Echo.echo.encode(value)
"""


@pytest.mark.slow
def test_what_a_django_view_passes_arrives_or_is_refused_by_its_name():
    done = subprocess.run([sys.executable, "-c", VIEW], capture_output=True, text=True)

    assert done.returncode == 0, done.stderr


def test_a_test_can_patch_the_watch_of_a_query():
    @dataclass
    class Flags(StateMachine):
        @query
        def flags(self) -> int:
            return 1

    with mock.patch.object(Flags.flags, "watch", return_value="a fake"):
        assert Flags.flags.watch(None) == "a fake"
