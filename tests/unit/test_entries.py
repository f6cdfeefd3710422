"""Test the binary encoding of log entries."""

import pytest

from raft.encoding.entries import (
    MAX_BATCH_ENTRIES,
    pack_entries,
    unpack_and_cache_entries,
    unpack_entries,
)
from raft.errors import ProtocolError
from raft.types import Log, LogType

LARGEST = Log(2**64 - 1, 2**64 - 1, LogType.CONFIGURATION, b"", b"", 2**63 - 1, 2**32 - 1)
SEVERAL = [
    Log(7, 2, LogType.COMMAND, b"\x00\xffdata", b"ext", -5).sealed(),
    Log(8, 2, LogType.BARRIER).sealed(),
    Log(9, 3, LogType.COMMAND, b"more", b"", 1_700_000_000_000_000_000).sealed(),
]


@pytest.mark.parametrize(
    "logs", [SEVERAL, SEVERAL[:1], [LARGEST], [Log(i, 1) for i in range(1, MAX_BATCH_ENTRIES + 1)]]
)
def test_entries_come_back_as_they_were(logs):
    found = unpack_entries(pack_entries(logs))

    assert found == logs
    assert {type(log) for log in found} == {Log}
    assert all(type(log.type) is LogType for log in found)


@pytest.mark.parametrize(
    "change",
    [{"index": -1}, {"term": 2**64}, {"appended_at": 2**63}, {"checksum": 2**32}, {"type": 256}],
)
def test_a_number_that_does_not_fit_is_an_error(change):
    with pytest.raises(ValueError, match="out of range"):
        pack_entries([SEVERAL[0]._replace(**change)])


def test_only_what_cannot_change_is_packed_once():
    same, changing = tuple(SEVERAL), list(SEVERAL)

    assert pack_entries(same) is pack_entries(same)
    pack_entries(changing)
    del changing[1:]
    assert unpack_entries(pack_entries(changing)) == SEVERAL[:1]


@pytest.mark.parametrize("logs", [SEVERAL, SEVERAL[:1]])
def test_received_entries_are_not_packed_again(logs):
    """But for bytes behind it that belong to no entry: they would take room for ever."""
    packed = pack_entries(logs)
    with_more = packed + b"more"

    assert pack_entries(unpack_and_cache_entries(packed)) is packed
    assert pack_entries(unpack_and_cache_entries(with_more)) == packed


def test_entries_with_a_gap_are_an_error():
    with pytest.raises(ValueError, match="not consecutive"):
        pack_entries([SEVERAL[0], SEVERAL[2]])


def test_each_flipped_bit_is_noticed_unless_it_changes_nothing():
    packed = pack_entries(SEVERAL)

    for bit in range(8 * len(packed)):
        flipped = bytearray(packed)
        flipped[bit // 8] ^= 1 << bit % 8
        try:
            found = unpack_entries(bytes(flipped))
        except ProtocolError:
            continue
        is_shorter = len(found) < len(SEVERAL)
        assert found == SEVERAL or is_shorter or not all(log.is_intact() for log in found)


def test_damage_to_one_entry_leaves_the_others_alone():
    packed = pack_entries(SEVERAL).replace(b"\x00\xffdata", b"\x00\xffDATA")

    assert [log.is_intact() for log in unpack_entries(packed)] == [False, True, True]


def test_an_entry_of_an_unknown_type_has_no_term():
    packed = pack_entries([SEVERAL[0], SEVERAL[1]._replace(type=6, checksum=0), SEVERAL[2]])

    assert unpack_entries(packed) == [SEVERAL[0], Log(8, 0), SEVERAL[2]]


def test_bytes_that_end_early_are_no_entries():
    packed = pack_entries(SEVERAL)
    numbers = len(packed) - len(b"\x00\xffdataextmore")

    for end in range(numbers):
        with pytest.raises(ProtocolError, match="too few"):
            unpack_entries(packed[:end])
    for end in range(numbers, len(packed)):
        assert not all(log.is_intact() for log in unpack_entries(packed[:end]))


def test_hostile_bytes_take_no_more_memory_than_they_have():
    """A byte that belonged to a thousand entries would be there a thousand times."""
    packed = bytearray(pack_entries([Log(i, 1, data=bytes(1000)) for i in range(1, 101)]))
    ends = 12 + 100 * 9
    packed[ends : ends + 800] = (100_000).to_bytes(4, "big") * 100 + bytes(400)

    with pytest.raises(ProtocolError, match="overlap"):
        unpack_entries(bytes(packed))


def test_more_entries_than_go_together_are_refused():
    packed = pack_entries(SEVERAL)

    with pytest.raises(ProtocolError, match="at most 1024"):
        unpack_entries(packed[:8] + (2**32 - 1).to_bytes(4, "big") + packed[12:])


@pytest.mark.parametrize("log", [*SEVERAL, LARGEST])
def test_a_message_with_one_entry_is_decoded_like_any_batch_even_if_it_is_damaged(log):
    def outcome(unpack, data):
        try:
            return list(unpack(data))
        except ProtocolError as error:
            return str(error)

    packed = pack_entries([log])
    for at in range(len(packed)):
        changed = [packed[:at] + bytes([byte]) + packed[at + 1 :] for byte in range(256)]
        for data in packed[:at], *changed:
            assert outcome(unpack_and_cache_entries, data) == outcome(unpack_entries, data)
