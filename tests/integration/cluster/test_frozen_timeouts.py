"""Test that timeouts keep using the real clock under freezegun."""

import subprocess
import sys

import pytest
from freezegun import freeze_time

from raft import StoreLockedError
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteStore

pytestmark = pytest.mark.real_time

FIRST_IMPORT = """
from freezegun import freeze_time

with freeze_time("2040-01-01"):
    from raft.testing import Cluster

    with Cluster(3) as cluster:
        cluster.leader().node.apply(b"frozen").result(20)
with Cluster(3) as cluster:
    cluster.leader().node.apply(b"thawed").result(20)
"""


@pytest.mark.slow
def test_a_cluster_elects_a_leader_if_raft_is_first_imported_under_freeze_time():
    subprocess.run([sys.executable, "-c", FIRST_IMPORT], check=True, timeout=25)


DATES = """
import datetime, sys
from freezegun import freeze_time
from raft.encoding.values import digest_value, dump_value, load_value

def encode():
    values = [datetime.datetime(2040, 1, 2, 3, 4, 5, 6, datetime.UTC), datetime.date(2040, 1, 2)]
    assert load_value(dump_value(values)) == values
    return dump_value(values), digest_value(values)

results = [encode()] if sys.argv[1] == "real" else []
with freeze_time("2040-01-01"):
    results.append(encode())
assert len({*results, encode()}) == 1
"""


@pytest.mark.slow
@pytest.mark.parametrize("first", ["real", "frozen"])
def test_real_and_frozen_dates_are_encoded_alike(first):
    subprocess.run([sys.executable, "-c", DATES, first], check=True, timeout=25)


@freeze_time("2040-01-01")
def test_waiting_for_a_predicate_or_a_locked_store_ends(tmp_path):
    with pytest.raises((TimeoutError, AssertionError)):
        wait_for(lambda: False, 0.01)
    with SQLiteStore(tmp_path / "raft.db"), pytest.raises(StoreLockedError):
        SQLiteStore(tmp_path / "raft.db", lock_timeout=0.01)


FIRST_DECODED_WHILE_FROZEN = """
import datetime
from freezegun import freeze_time
from raft.encoding.values import dump_value, load_value
data = dump_value([datetime.datetime.now(datetime.UTC), datetime.date.today()])
with freeze_time():
    load_value(data)
assert [type(each) for each in load_value(data)] == [datetime.datetime, datetime.date]
"""


@pytest.mark.slow
def test_dates_are_real_again_after_freeze_time():
    subprocess.run([sys.executable, "-c", FIRST_DECODED_WHILE_FROZEN], check=True, timeout=25)
