"""Test the CRC-64 implementation."""

import _ctypes
import random
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

from raft.snapshots import crc64 as module
from raft.snapshots.crc64 import crc64


@pytest.fixture(params=["liblzma", "Python alone"])
def way(request, monkeypatch):
    if request.param == "Python alone":
        monkeypatch.setattr(module, "_load_native", lambda: None)


def crc64_bit_by_bit(data):
    """The definition, as slow and as plain as can be."""
    register = 2**64 - 1
    for byte in data:
        register ^= byte
        for _ in range(8):
            register = register >> 1 ^ (0xC96C5795D7870F42 if register & 1 else 0)
    return register ^ 2**64 - 1


@pytest.mark.usefixtures("way")
def test_the_check_value_is_the_catalogues():
    assert crc64(b"123456789") == 0x995DC9BBDF1939FA


@pytest.mark.usefixtures("way")
def test_the_checksum_of_nothing_is_zero():
    assert crc64(b"") == 0


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("size", [1, 7, 8, 299, 300, 301, 302, 535, 536, 1000, 4096, 20_001])
def test_blocks_of_all_sizes_have_the_defined_checksum(size):
    data = random.Random(size).randbytes(size)

    assert crc64(data) == crc64_bit_by_bit(data)


@pytest.mark.usefixtures("way")
def test_a_checksum_can_be_continued():
    data = random.Random(1).randbytes(5000)

    for cut in (0, 1, 299, 1200, 4999, 5000):
        assert crc64(data[cut:], crc64(data[:cut])) == crc64(data)


@pytest.mark.usefixtures("way")
def test_a_large_block_is_the_sum_of_its_pieces():
    data = random.Random(2).randbytes(module._BLOCK_BYTES * 2 + 12_345)
    expected = 0
    for start in range(0, len(data), 299):  # short enough not to be folded
        expected = crc64(data[start : start + 299], expected)

    assert crc64(data) == expected
    assert crc64(bytearray(data)) == expected


@pytest.mark.skipif(
    not getattr(find_spec("_lzma"), "has_location", False),
    reason="this Python has no module _lzma in a file of its own",
)
def test_the_fast_way_is_found():
    assert module._load_native.__wrapped__() is not None


@pytest.mark.parametrize("origin", ["built-in", "/nowhere/_lzma.so", _ctypes.__file__])
def test_without_liblzma_the_fast_way_is_left_out(monkeypatch, origin):
    spec = SimpleNamespace(origin=origin)
    monkeypatch.setattr(module, "find_spec", lambda name: spec)

    assert module._load_native.__wrapped__() is None
