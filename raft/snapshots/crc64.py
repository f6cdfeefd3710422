"""CRC-64/XZ, the checksum of snapshots.

liblzma, the C library behind Python's `lzma` module, computes it at several gigabytes per second
and without the GIL. Some Python builds lack that module or hide the library's symbols, so this
module has a pure-Python fallback that reaches a few hundred megabytes per second.

A byte-by-byte loop reaches only ten megabytes per second, which is too slow for large snapshots.
The fallback therefore first shortens ("folds") each block with a few big-integer operations. A CRC
is the remainder of the message, read as a polynomial over GF(2), modulo a fixed polynomial P, so
any shorter message with the same remainder can replace it. `_FOLD` defines a congruence with
unusually few terms:

    x**_FOLD_DEGREE == sum of x**e for e in _FOLD   (mod P)

Among all sums of three powers with exponents up to a few thousand, this one has the remainder (of
degree below 64) with the fewest terms. Squaring over GF(2) doubles the exponents and adds no term,
so the congruence also holds with all exponents multiplied by 2**k. One set of constants therefore
folds blocks of every size.
"""

import ctypes
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec

from raft.errors import SnapshotCorruptError
from raft.messages import SnapshotReader
from raft.types import SnapshotMeta

_MASK = 2**64 - 1
_POLYNOMIAL = 0xC96C5795D7870F42  # bit-reversed: the highest coefficient is bit 0

_FOLD_DEGREE = 2141
_FOLD = (306, 242, 54, 43, 40, 38, 37, 32, 30, 26, 20, 13, 0)
_FOLD_HIGHEST = _FOLD[0]

_MIN_FOLD_BITS = 2400  # message length in bits below which the byte loop is faster than folding
# Bytes folded at a time; about ten integers of this size fit in the CPU cache.
_BLOCK_BYTES = 1 << 18


def _make_table() -> tuple[int, ...]:
    table = []
    for value in range(256):
        for _ in range(8):
            value = value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)
        table.append(value)
    return tuple(table)


_TABLE = _make_table()


def crc64(data: bytes | bytearray | memoryview, crc: int = 0) -> int:
    """Return the CRC-64 of `data`. To continue a checksum, pass the previous result as `crc`."""
    native = _load_native()
    if native is None:
        return _compute(data, crc)
    return native(data if isinstance(data, bytes) else bytes(data), len(data), crc)


@cache
def _load_native() -> Callable[[bytes, int, int], int] | None:
    """Return liblzma's `lzma_crc64` function, or None if it cannot be loaded."""
    module = find_spec("_lzma")
    try:
        function = ctypes.CDLL(module.origin if module else "absent").lzma_crc64
    except OSError, AttributeError:
        return None
    function.argtypes = (ctypes.c_char_p, ctypes.c_size_t, ctypes.c_uint64)
    function.restype = ctypes.c_uint64
    return function


def _compute(data: bytes | bytearray | memoryview, crc: int) -> int:
    register = crc ^ _MASK
    view = memoryview(data)
    for start in range(0, len(view), _BLOCK_BYTES):
        register = _update(register, view[start : start + _BLOCK_BYTES])
    return register ^ _MASK


def _update(register: int, block: memoryview) -> int:
    short: bytes | memoryview = block
    if len(block) * 8 > _MIN_FOLD_BITS:
        short = _fold(int.from_bytes(block, "little") ^ register, len(block) * 8)
        register = 0
    table = _TABLE
    for byte in short:
        register = table[(register ^ byte) & 0xFF] ^ register >> 8
    return register


def _fold(message: int, bits: int) -> bytes:
    """Return a short message with the same CRC remainder as the `bits`-bit `message`.

    Invariant: bit i of `message` is the coefficient of degree `bits - 1 - i`. The high-degree part,
    which is folded into the rest, is therefore in the low bits, and lowering a degree is a left
    shift.
    """
    scale = 1 << (bits // _FOLD_DEGREE).bit_length()
    while bits > _MIN_FOLD_BITS:
        while scale * _FOLD_DEGREE >= bits:
            scale >>= 1
        # Limit the bits folded in this step, so that no resulting term has a negative degree.
        count = min(bits - scale * _FOLD_DEGREE, scale * (_FOLD_DEGREE - _FOLD_HIGHEST))
        high = message & ((1 << count) - 1)
        message >>= count
        bits -= count
        folded = high
        for exponent in _FOLD[1:]:
            folded ^= high << scale * (_FOLD_HIGHEST - exponent)
        message ^= folded << scale * (_FOLD_DEGREE - _FOLD_HIGHEST) - count
    padding = -bits % 8  # leading zeros do not change a polynomial
    return (message << padding).to_bytes((bits + padding) // 8, "little")


class CheckedReader:
    """Wraps a snapshot reader, and verifies `meta.size` and `meta.checksum` at end of file.

    The read that reaches end of file raises `SnapshotCorruptError` if either does not match.
    """

    def __init__(self, reader: SnapshotReader, meta: SnapshotMeta) -> None:
        self._reader = reader
        self._meta = meta
        self._crc = self._size = 0

    def read(self, size: int = -1, /) -> bytes:
        """Read from the wrapped reader, and verify the size and checksum at end of file."""
        data = self._reader.read(size)
        self._crc = crc64(data, self._crc)
        self._size += len(data)
        if not data and size != 0:
            self._verify()
        return data

    def close(self) -> None:
        """Close the wrapped reader."""
        self._reader.close()

    def _verify(self) -> None:
        meta = self._meta
        actual = f"{self._crc:016x}"
        if self._size != meta.size or actual != meta.checksum:
            raise SnapshotCorruptError(
                f"snapshot {meta.id} is damaged: expected {meta.size} bytes with checksum"
                f" {meta.checksum}, found {self._size} bytes with {actual}"
            )
