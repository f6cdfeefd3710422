"""Test reading the configuration from a stopped node's stores and from server list files."""

import os
import re
from dataclasses import replace

import pytest

from raft import (
    CantBootstrapError,
    Config,
    Configuration,
    InvalidConfigError,
    InvalidConfigurationError,
    LogCorruptError,
    LogGapError,
    RaftError,
    Server,
    ServerSuffrage,
    UnsupportedProtocolError,
    bootstrap_cluster,
    get_configuration,
    read_config_json,
    read_peers_json,
    recover_cluster,
)
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.fsm import RecordingFSM
from raft.testing.manual import ManualRuntime
from raft.testing.script import ScriptedStore, configuration_entry, entries, servers
from raft.transport import InmemTransport
from raft.types import LogType

MEMBERS, BIGGER, OTHER = servers("n1", "n2"), servers("n1", "n2", "n3"), servers("n4")


# ---- the configuration of a stopped node ----


def offline(logs=(), snapshot=None, *, unsettled=False):
    """What stores say that hold these entries and a snapshot of (index, configuration)."""
    store = ScriptedStore(ManualRuntime())
    if logs:
        store.store_logs(list(logs))
    snapshots = InmemSnapshotStore()
    if snapshot is not None:
        index, configuration = snapshot
        snapshots.create(1, index, 1, configuration, 1, unsettled=unsettled).close()

    def refuse(name):
        raise AssertionError(f"{name}: something is written")

    store.before_write = refuse
    untouched = object()
    config = Config(local_id="n1")
    before = replace(config)
    try:
        return get_configuration(config, untouched, store, untouched, snapshots)
    finally:
        assert config == before


def test_blank_stores_have_an_empty_configuration():
    assert offline() == Configuration()


def test_the_last_configuration_of_the_log_is_the_latest():
    """LIF-06, offline: committed or not, as the node itself sees it. Nothing is written."""
    log = [configuration_entry(1, 1, MEMBERS), configuration_entry(2, 1, BIGGER)]

    assert offline([*log, *entries(3, terms=(1, 1))]) == BIGGER


def test_a_snapshots_configuration_counts_up_to_its_index():
    log = [configuration_entry(1, 1, MEMBERS), *entries(2, terms=(1, 1, 1))]

    assert offline(log, snapshot=(3, OTHER)) == OTHER
    assert offline([*log, configuration_entry(5, 1, BIGGER)], snapshot=(3, OTHER)) == BIGGER
    assert offline(snapshot=(3, OTHER)) == OTHER


def test_a_log_that_the_snapshot_has_replaced_is_not_asked():
    """Covers snapshot installation."""
    log = [configuration_entry(1, 1, MEMBERS), *entries(2, terms=(1, 9))]

    assert offline([*log, configuration_entry(4, 9, BIGGER)], snapshot=(3, OTHER)) == OTHER


def test_a_user_restore_that_never_happened_is_not_asked():
    """Covers user restore: a later leader went on without it."""
    log = [configuration_entry(1, 1, MEMBERS), *entries(2, terms=(1, 9))]

    assert offline(log, snapshot=(3, OTHER), unsettled=True) == MEMBERS
    assert offline(snapshot=(3, OTHER), unsettled=True) == OTHER


def test_get_configuration_rejects_an_invalid_log_or_config():
    log = [configuration_entry(1, 1, MEMBERS), *entries(2, terms=(1, 1))]
    legacy = entries(1, terms=(1,), kind=LogType.ADD_PEER_DEPRECATED)

    with pytest.raises(LogCorruptError):
        offline([log[0]._replace(data=b"rotten"), *log[1:]])
    with pytest.raises(LogGapError):
        offline(log[1:])
    with pytest.raises(UnsupportedProtocolError):
        offline(legacy)
    with pytest.raises(InvalidConfigError):
        get_configuration(Config(), None, None, None, None)


# ---- files that name servers ----


@pytest.fixture
def file(tmp_path):
    def write(text):
        path = tmp_path / "peers.json"
        path.write_text(text)
        return path

    return write


@pytest.mark.parametrize("read", [read_peers_json, read_config_json])
@pytest.mark.parametrize("text", ["null", "[]"])
def test_a_file_without_voters_is_refused(file, read, text):
    """Covers PEE-01 of tests/scenarios.md."""
    with pytest.raises(InvalidConfigurationError, match=r"peers\.json: need at least one voter"):
        read(file(text))


def test_a_list_of_addresses_makes_voters(file):
    """Covers PEE-02 of tests/scenarios.md."""
    addresses = ["127.0.0.1:123", "127.0.0.2:123", "127.0.0.3:123"]
    path = file(str(addresses).replace("'", '"'))

    expected = Configuration([Server(address, address) for address in addresses])

    assert read_peers_json(path) == expected
    assert read_peers_json(str(path)) == expected


def test_a_list_of_servers_says_who_has_no_vote(file):
    """Covers PEE-03 of tests/scenarios.md."""
    path = file(
        """[
            {"id": "a", "address": "127.0.0.1:123", "non_voter": false},
            {"id": "b", "address": "127.0.0.2:123"},
            {"id": "c", "address": "127.0.0.3:123", "non_voter": true}
        ]"""
    )

    expected = Configuration(
        [
            Server("a", "127.0.0.1:123"),
            Server("b", "127.0.0.2:123"),
            Server("c", "127.0.0.3:123", ServerSuffrage.NONVOTER),
        ]
    )

    assert read_config_json(path) == expected
    assert read_config_json(str(path)) == expected


def test_whitespace_and_full_width_colons_are_normalized(file):
    path = file('[{"id": " n1", "address": " 10.0.0.1\uff1a7000 "}]')

    assert read_config_json(path) == Configuration([Server("n1", "10.0.0.1:7000")])


@pytest.mark.parametrize(
    "address",
    ["10.0.0.1", "http://10.0.0.1:7000", "10.0.0.1:70000", "10.0.0.1:7000,10.0.0.2:7000"],
)
def test_a_file_with_an_address_that_nobody_can_dial_is_refused(file, address):
    with pytest.raises(InvalidConfigurationError, match=r"peers\.json: .*host:port"):
        read_peers_json(file(f'["{address}"]'))


BOTH = [read_peers_json, read_config_json]


@pytest.mark.parametrize("read", BOTH)
def test_a_list_that_would_block_or_fill_the_memory_is_refused(tmp_path, read):
    os.mkfifo(tmp_path / "fifo")
    with (tmp_path / "large").open("wb") as large:
        large.truncate(1 << 40)

    for name in ("fifo", "large"):
        with pytest.raises(OSError, match=r"not a regular file|larger than"):
            read(tmp_path / name)


@pytest.mark.parametrize(
    ("readers", "text", "fault"),
    [
        (BOTH, "", "Expecting value"),
        (BOTH, "[", "Expecting value"),
        (BOTH, '["a:1"] more', "Extra data"),
        (BOTH, '{"id": "a"}', "not a list"),
        (BOTH, "7", "not a list"),
        (BOTH, "[null]", "null"),
        (BOTH, "[" * 200_000 + "]" * 200_000, "(recursion|overflow)"),
        (BOTH[:1], '[{"id": "a", "address": "a:1"}]', "an address must be a string"),
        (BOTH[:1], '["a:1", "a:1"]', "duplicate ID"),
        (BOTH[:1], '[""]', "empty ID"),
        (BOTH[1:], '["a:1"]', "a server must be an object"),
        (BOTH[1:], '[{"address": "a:1"}]', "a server has no id field"),
        (BOTH[1:], '[{"id": "a"}]', "a server has no address field"),
        (BOTH[1:], '[{"id": "", "address": "a:1"}]', "empty ID"),
        (BOTH[1:], '[{"id": 5, "address": "a:1"}]', "id must be a string, not 5"),
        (
            BOTH[1:],
            '[{"id": "a", "address": "a:1", "non_voter": 1}]',
            "non_voter must be a boolean",
        ),
        (BOTH[1:], '[{"id": "a", "address": "a:1", "nonvoter": true}]', "unknown field"),
        (
            BOTH[1:],
            '[{"id": "a", "address": "a:1"}, {"id": "a", "address": "b:1"}]',
            "duplicate ID",
        ),
        (BOTH[1:], '[{"id": "a", "address": "a:1"}, {"id": "b", "address": "a:1"}]', "address"),
        (BOTH[1:], '[{"id": "a", "address": "a:1", "non_voter": true}]', "at least one voter"),
    ],
)
def test_an_invalid_peers_file_is_reported_with_its_name(file, readers, text, fault):
    for read in readers:
        with pytest.raises(
            InvalidConfigurationError, match=rf"(?s)peers\.json: .*{fault}"
        ) as error:
            read(file(text))
        assert isinstance(error.value, RaftError)


def test_the_case_of_a_field_is_ignored_as_in_go(file):
    text = '[{"ID": "A", "Address": "a:1", "Non_Voter": false}]'

    assert read_config_json(file(text)) == Configuration([Server("A", "a:1")])


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('[{"id": "a", "address": "a:1", "id": "b", "address": "b:1"}]', "id more than once"),
        ('[{"id": "a", "address": "a:1", "ID": "b"}]', "id more than once"),
        ('[{"id": "a", "address": "a:1", "has_vote": "no"}]', "has_vote must be a boolean"),
        ('[{"id": "a", "address": "a:1", "has_vote": true, "non_voter": true}]', "has both"),
    ],
)
def test_a_server_with_ambiguous_fields_is_refused(file, text, reason):
    with pytest.raises(InvalidConfigurationError, match=reason):
        read_config_json(file(text))


def test_bytes_that_are_no_text_are_refused(tmp_path):
    path = tmp_path / "peers.json"
    path.write_bytes(b'["\xff"]')

    with pytest.raises(InvalidConfigurationError, match=r"peers\.json"):
        read_peers_json(path)


def test_a_file_that_is_not_there_is_an_error_of_the_file_system(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"none\.json"):
        read_config_json(tmp_path / "none.json")


# ---- configurations that a script gives ----

UNDIALABLE = ["http://h:7000", "0.0.0.0:7000", "[::]:7000", ":7000", "h:0", "10.0.0.2", "fe80::1"]


def given_offline(configuration, local_id="n1"):
    """Both functions that take a configuration, over blank stores that nobody may write to."""
    store = ScriptedStore(ManualRuntime())
    stores = (store, store, InmemSnapshotStore())
    config = Config(local_id=local_id)
    try:
        yield lambda: bootstrap_cluster(config, *stores, configuration)
        yield lambda: recover_cluster(config, RecordingFSM(), *stores, configuration)
    finally:
        assert not store.writes


@pytest.mark.parametrize(
    ("configuration", "local_id", "said"),
    [
        *(
            (Configuration([Server("n1", "n1:1"), Server("n2", address)]), "n1", re.escape(address))
            for address in UNDIALABLE
        ),
        (servers("n1", "n2"), "n3", "the local server n3 is not in"),
        (
            Configuration([Server("n1", "h:1"), Server("n2", "h:1")]),
            "n1",
            "h:1 is used by both n1 and n2",
        ),
    ],
)
def test_a_configuration_that_cannot_work_is_refused_offline(configuration, local_id, said):
    for call in given_offline(configuration, local_id):
        with pytest.raises(InvalidConfigurationError, match=said):
            call()


# ---- what a user of hashicorp/raft writes ----


@pytest.fixture
def stores():
    store = InmemStore()
    return store, store, InmemSnapshotStore()


def test_a_transport_in_its_go_position_is_rejected_with_the_call_to_write(stores):
    config, transport = Config("n1"), InmemTransport("n1:1")

    with pytest.raises(TypeError, match=r"no transport: call bootstrap_cluster\(config, logs"):
        bootstrap_cluster(config, *stores, transport, MEMBERS)
    with pytest.raises(TypeError, match=r"no transport: call recover_cluster\(config, fsm"):
        recover_cluster(config, RecordingFSM(), *stores, transport, MEMBERS)
    with pytest.raises(TypeError, match=r"Write Configuration\(\[Server"):
        bootstrap_cluster(config, *stores, list(MEMBERS.servers))
    assert get_configuration(config, RecordingFSM(), *stores, transport) == Configuration()


def test_bootstrapping_a_survivor_names_recover_cluster(stores):
    bootstrap_cluster(Config("n1"), *stores, MEMBERS)

    with pytest.raises(CantBootstrapError, match="call `recover_cluster`"):
        bootstrap_cluster(Config("n1"), *stores, servers("n1"))


@pytest.mark.parametrize(
    ("read", "text", "right"),
    [
        (read_peers_json, '[{"id": "n1", "address": "a:1"}]', "read_config_json"),
        (read_config_json, '["a:1"]', "read_peers_json"),
    ],
)
def test_the_wrong_reader_names_the_right_one(tmp_path, read, text, right):
    (tmp_path / "peers.json").write_text(text)

    with pytest.raises(InvalidConfigurationError, match=f"Use {right}"):
        read(tmp_path / "peers.json")
