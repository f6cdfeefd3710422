"""Test the values that the encoder would silently change, or cannot encode."""

from collections import ChainMap, Counter, OrderedDict, UserDict, UserString, defaultdict, deque
from dataclasses import dataclass
from enum import Enum, StrEnum
from types import MappingProxyType

import pytest
from django.utils.datastructures import MultiValueDict
from requests.structures import CaseInsensitiveDict
from werkzeug.datastructures import CombinedMultiDict, ImmutableDict, MultiDict

from raft.encoding.values import dump_value
from raft.shared import receive, sleep, step
from raft.shared.client import conversions
from raft.shared.client.validation import pack
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver

FORM = MultiDict([("a", 1), ("a", 2)])


@pytest.fixture(autouse=True)
def forget_warnings():
    conversions._log_once.cache_clear()


def echo(value):
    return value


def reordered():
    value = OrderedDict(a=1, b=2)
    value.move_to_end("a")
    return value


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (FORM, "dict(value.items())"),
        (MultiValueDict({"a": [1]}), "dict(value.lists())"),
        ([{"forms": (deque([FORM]),)}], "MultiDict"),
        (ChainMap({"form": FORM}), "MultiDict"),
        (reordered(), "dict(value.items())"),
        (CaseInsensitiveDict({"ETag": "1"}), "key.lower()"),
    ],
)
def test_a_mapping_that_reads_differently_keeps_its_bytes_and_warns_once(caplog, value, advice):
    driver = Driver()
    driver.shared.dict("d").set("key", value)
    assert advice in caplog.text

    assert pack(value) == dump_value(value)
    driver.shared.queue("q").put(value)
    assert caplog.text.count("will read differently") == 1


def test_a_mapping_that_reads_like_a_dict_does_not_warn(caplog):
    classes = Counter, OrderedDict, UserDict, ChainMap, MappingProxyType, ImmutableDict
    counts = defaultdict(int, a=1)
    values = [counts, MultiDict(), *(cls({"a": 1, "A": 2, "b": 3, 1: 4}) for cls in classes)]

    Driver().shared.queue("q").put(values)

    assert (caplog.text, counts) == ("", {"a": 1})


def test_a_run_still_gets_the_lists_of_a_form(caplog):
    def function(form):
        result = step(echo, FORM)
        sleep(1)
        return [form, result]

    assert Driver().execute(function, FORM).result == [{"a": [1, 2]}] * 2
    assert "dict(value.items())" in caplog.text


def return_form():
    step(echo, FORM)


def ignore(value):
    pass


@pytest.mark.parametrize("call", [(return_form,), (ignore, FORM)])
def test_check_replay_reports_a_form_each_time(call):
    for _ in range(2):
        with pytest.raises(ReplayError, match=r"MultiDict.*dict\(value.items"):
            check_replay(*call)


def test_a_mapping_that_cannot_be_read_back_says_what_to_write():
    with pytest.raises(ValueError, match=r"dict\(value.items"):
        pack(CombinedMultiDict([FORM]))


def test_a_list_that_contains_itself_is_refused():
    value = []
    value += [value, value]

    with pytest.raises(ValueError, match="not plain data"):
        pack(value)


@pytest.mark.parametrize("value", [UserString("a"), {"k": [UserString("a")]}])
def test_a_user_string_is_refused_instead_of_crashing_the_process(value):
    with pytest.raises(ValueError, match=r"str\(value\)"):
        pack(value)


@pytest.mark.parametrize("base", [list, dict])
def test_a_dataclass_that_is_stored_as_its_items_warns(base):
    @dataclass
    class Page(base):
        cursor: str

    with pytest.raises(ReplayError, match="Page is stored as its items"):
        check_replay(ignore, Page("next"))


Tenant = Enum("Tenant", {"ACME": "acme"}, type=str)


def test_an_enum_member_as_a_key_or_the_name_of_a_message_stands_for_its_value():
    driver = Driver()
    driver.execute(lambda: receive(Tenant.ACME))
    driver.run.send(Tenant.ACME, 1)
    assert driver.record.state == "ready"
    assert driver.finish().result == 1

    function = driver.shared.durable(echo)
    runs = [function.using(key=key).start(1) for key in (Tenant.ACME, "acme")]
    assert [run.look().state for run in runs] == ["ready", "waiting"]


@pytest.mark.parametrize(
    "use",
    [
        lambda shared, name: shared.durable(echo).using(id=name),
        lambda shared, name: shared.dict(name),
        lambda shared, name: shared.rate_limit(name, 1, per=1),
    ],
)
def test_an_enum_member_as_an_id_or_a_name_is_refused_with_its_stored_key(use):
    with pytest.raises(ValueError, match=r"stored its data under 'Tenant\.ACME'"):
        use(Driver().shared, Tenant.ACME)

    use(Driver().shared, StrEnum("Tenant", "acme").acme)
