"""Fuzz inputs and target node for the hashicorp/raft wire protocol."""

from typing import Any

import msgpack

from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    Request,
    Response,
)
from raft.transport.hashicorp import HASHICORP_WIRE
from raft.transport.hashicorp_codec import decode_response, encode_request, encode_response
from tests.faults.fuzz.inputs import Inputs
from tests.faults.fuzz.listener import Target

_DEEP = (20, 500, 2000, 30_000)
# Lists of nil, of empty lists and of empty maps, and a map of empty maps
_LARGE_CONTAINERS = (
    (b"\xdd", b"\xc0"),
    (b"\xdd", b"\x90"),
    (b"\xdd", b"\x80"),
    (b"\xdf", b"\xa0\x80"),
)


class HashicorpInputs(Inputs):
    """The conversations of `Inputs`, as a Go server would write them, and other faults."""

    def _greeting(self) -> bytes:
        return b""

    def _frame(self) -> bytes:
        message = self._message()
        data = encode_request(message) if isinstance(message, Request) else encode_response(message)
        return data if self._chance.random() < 0.65 else self._spoiled(data)

    def _snapshot(self) -> list[bytes]:
        chance = self._chance
        size = chance.choice((0, 5, 5, 5, 1000, 2**40, 2**62))
        request = InstallSnapshotRequest(
            self._header(), self._number(), self._number(), self._number(), size=size
        )
        return [encode_request(request), chance.randbytes(chance.choice((0, 5, 5, 5, 1000)))]

    def _spoiled(self, data: bytes) -> bytes:
        chance = self._chance
        what = chance.randrange(7)
        if what == 0:
            return self._random_flip(data)
        if what == 1:
            return data[: chance.randrange(len(data) + 1)]
        if what == 2:
            return data + chance.randbytes(chance.randint(1, 50))
        if what == 3:
            return bytes([chance.randrange(256)]) + data[1:]
        if what == 4:
            return data[:1] + self._nasty_value()
        return data[:1] + self._changed_field(data[1:])

    def _changed_field(self, data: bytes) -> bytes:
        """Put something else in the place of one field, or of one of the first entry."""
        fields: dict[Any, Any] = msgpack.unpackb(data, raw=True)
        entries = fields.get(b"Entries")
        changed = entries[0] if entries and self._chance.random() < 0.5 else fields
        name = self._chance.choice(list(changed))
        changed[name] = b"<here>"
        there = msgpack.packb(b"<here>", use_bin_type=False)
        packed: bytes = msgpack.packb(fields, use_bin_type=False)
        return packed.replace(there, self._nasty_value(), 1)

    def _nasty_value(self) -> bytes:
        """Return msgpack that is of another kind, hard on a decoder, or none."""
        chance = self._chance
        deep = chance.choice(_DEEP)
        if chance.random() < 0.2:
            count = chance.choice((100, 20_000, 3_000_000))
            kind, item = chance.choice(_LARGE_CONTAINERS)
            return kind + count.to_bytes(4, "big") + item * count
        return chance.choice(
            (
                b"\xc0",
                b"\xc3",
                b"\xff",
                b"\xcb\x7f\xf8\x00\x00\x00\x00\x00\x00",  # not a number
                b"\xcf" + b"\xff" * 8,
                b"\xa4\x00\x01\x02\x03",
                b"\xd6\xff" + b"\xff" * 4,  # a date
                b"\xc7\x0c\xff" + b"\xff" * 12,
                b"\x91" * deep,
                b"\x91" * deep + b"\x00",
                b"\x81\x00" * deep + b"\x00",
                b"\x81\x90\x00",  # a list as a key
                b"\xdd\xff\xff\xff\xff",
                b"\xdb\xff\xff\xff\xff" + b"x" * 100,
                b"\xc1",
            )
        )


class HashicorpTarget(Target):
    """A follower that a Go server may be the leader of."""

    wire = HASHICORP_WIRE
    greeting = b""

    def encode(self, request: AppendEntriesRequest) -> bytes:
        """Return a request as it goes on the wire."""
        return encode_request(request)

    def decode(self, sent: bytes) -> Response:
        """Return the answer among the bytes that came back."""
        unpacker = msgpack.Unpacker(raw=True)
        unpacker.feed(sent)
        _, fields = unpacker
        return decode_response(AppendEntriesResponse, fields)
