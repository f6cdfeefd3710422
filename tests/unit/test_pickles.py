"""Test loading pickles of earlier releases. In 0.0.1, `Log` was a dataclass."""

import copy
import json
import pickle
from pathlib import Path

import pytest

from raft import Config
from raft.encoding.entries import pack_entries, unpack_entries
from raft.types import Log, LogType

VALUES = json.loads((Path(__file__).parents[1] / "released/cef9055/values.json").read_text())


@pytest.fixture
def early():
    return pickle.loads(bytes.fromhex(VALUES["Log"][0]))


def test_an_early_entry_works_as_any_other(early):
    now = Log(3, 2, LogType.COMMAND, b"x", b"ext", 1_700_000_000_000_000_000).sealed()

    assert early == now
    assert now == early
    assert (early != now) is False
    assert {early: 1}[now] == 1
    assert (repr(early), len(early), early.data) == (repr(now), 7, b"x")
    assert early._replace(term=4) == now._replace(term=4)
    assert early.is_intact()
    assert unpack_entries(pack_entries([early])) == [now]


def test_it_is_pickled_as_others_are(early):
    assert type(pickle.loads(pickle.dumps(early))) is Log


def test_an_entry_still_needs_its_place():
    with pytest.raises(TypeError, match="term"):
        Log(3)


class OwnConfig(Config):
    pass


def test_a_subclass_of_config_keeps_its_own_attributes():
    config = OwnConfig("n1", release="v1")
    config.region = "west"

    for other in pickle.loads(pickle.dumps(config)), copy.copy(config):
        assert (other, other.region) == (config, "west")
