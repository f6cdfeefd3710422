"""The subset of msgpack that hashicorp/raft uses to encode cluster configurations.

It keeps configuration entries compatible with hashicorp/raft without depending on the msgpack
package. The decoder treats its input as untrusted.
"""

import struct
from typing import Any

from raft.errors import ProtocolError


def pack_array_header(count: int) -> bytes:
    """Encode the header of an array with `count` items."""
    return bytes([0x90 | count]) if count < 16 else struct.pack(">BH", 0xDC, count)


def pack_raw(text: str) -> bytes:
    """Encode a string in msgpack's legacy raw format, as hashicorp/raft does."""
    data = text.encode()
    if len(data) < 32:
        return bytes([0xA0 | len(data)]) + data
    if len(data) < 1 << 16:
        return struct.pack(">BH", 0xDA, len(data)) + data
    return struct.pack(">BI", 0xDB, len(data)) + data


# These tables map a msgpack type code to the struct format of the value or length that follows it.
_INT_FORMATS = {
    0xCC: ">B",
    0xCD: ">H",
    0xCE: ">I",
    0xCF: ">Q",
    0xD0: ">b",
    0xD1: ">h",
    0xD2: ">i",
    0xD3: ">q",
}
_RAW_LENGTH_FORMATS = {0xD9: ">B", 0xDA: ">H", 0xDB: ">I", 0xC4: ">B", 0xC5: ">H", 0xC6: ">I"}
_ARRAY_LENGTH_FORMATS = {0xDC: ">H", 0xDD: ">I"}
_MAP_LENGTH_FORMATS = {0xDE: ">H", 0xDF: ">I"}
_CONSTANTS: dict[int, bool | None] = {0xC0: None, 0xC2: False, 0xC3: True}
# Maximum nesting depth; a configuration needs 4, and the rest allows for unknown keys.
_MAX_DEPTH = 16
# Maximum values per document, enough for 4,000 servers. This bounds memory use: an empty map takes
# 1 byte encoded but 64 bytes decoded.
_MAX_VALUES = 32 * 1024


def unpack(data: bytes) -> Any:
    """Decode exactly one msgpack value, with strings as bytes. Raise `ProtocolError` if invalid."""
    reader = _Reader(data)
    try:
        value = reader.read_value()
    except (IndexError, struct.error) as exc:
        raise ProtocolError("msgpack data is truncated") from exc
    if reader.offset != len(data):
        raise ProtocolError("unexpected bytes after the msgpack value")
    return value


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._value_count = 0
        self.offset = 0

    def read_value(self, depth: int = 0) -> Any:
        """Decode the value at the current offset and advance past it."""
        self._value_count += 1
        if depth > _MAX_DEPTH or self._value_count > _MAX_VALUES:
            raise ProtocolError("msgpack data is nested too deeply or has too many values")
        code = self._data[self.offset]
        self.offset += 1
        if code <= 0x7F:
            return code
        if code >= 0xE0:
            return code - 0x100
        if code in _CONSTANTS:
            return _CONSTANTS[code]
        if code in _INT_FORMATS:
            return self._read_int(_INT_FORMATS[code])
        if 0xA0 <= code <= 0xBF or code in _RAW_LENGTH_FORMATS:
            return self._read_raw(self._read_length(code, 0x1F, _RAW_LENGTH_FORMATS))
        if 0x90 <= code <= 0x9F or code in _ARRAY_LENGTH_FORMATS:
            return [
                self.read_value(depth + 1)
                for _ in range(self._read_length(code, 0x0F, _ARRAY_LENGTH_FORMATS))
            ]
        if 0x80 <= code <= 0x8F or code in _MAP_LENGTH_FORMATS:
            return self._read_map(self._read_length(code, 0x0F, _MAP_LENGTH_FORMATS), depth)
        raise ProtocolError(f"unsupported msgpack type code {code:#x}")

    def _read_length(self, code: int, mask: int, long_forms: dict[int, str]) -> int:
        """Return an item's length, which is embedded in its type code or follows the code."""
        return self._read_int(long_forms[code]) if code in long_forms else code & mask

    def _read_int(self, form: str) -> int:
        (number,) = struct.unpack_from(form, self._data, self.offset)
        self.offset += struct.calcsize(form)
        return int(number)

    def _read_raw(self, length: int) -> bytes:
        raw = self._data[self.offset : self.offset + length]
        if len(raw) != length:
            raise IndexError
        self.offset += length
        return raw

    def _read_map(self, count: int, depth: int) -> dict[bytes, Any]:
        items: dict[bytes, Any] = {}
        for _ in range(count):
            key, value = self.read_value(depth + 1), self.read_value(depth + 1)
            if isinstance(key, bytes):
                items[key] = value
        return items
