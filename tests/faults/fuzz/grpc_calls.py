"""Fuzz inputs and target node for the gRPC transport.

HTTP/2 framing is left to gRPC. Only the payload and the number of messages in a call are mutated.
An input consists of all messages of one call, each prefixed with its length. Thread stalls are
measured with the native protocol instead, which uses the same decoder.
"""

import queue
import random
import threading

import grpc

from examples.grpc_app.transport import GRPCTransport
from raft.codec import decode_message, encode_message
from raft.messages import RPC, AppendEntriesRequest, InstallSnapshotRequest, Request, Response
from tests.faults.fuzz.inputs import CLUSTER, Inputs
from tests.faults.fuzz.listener import WAIT_TIMEOUT, ByteStream, Target

_SECONDS = 10.0  # of real time, for a call that takes milliseconds
_METHODS = ("Call", "Pipeline", "Pipeline", "InstallSnapshot")


def _message(message: Request | Response) -> bytes:
    code, payload = encode_message(message)
    return bytes([code]) + payload


def _joined(messages: list[bytes]) -> bytes:
    return b"".join(len(each).to_bytes(4, "big") + each for each in messages)


class GRPCInputs(Inputs):
    """The messages of `Inputs`, without the frames of the native protocol."""

    def draw(self) -> bytes:
        """Return all that one call brings."""
        if self._chance.random() < 0.2:
            return _joined(self._snapshot())
        frames = [self._frame() for _ in range(self._chance.randrange(6))]
        return _joined([frame[4:5] + frame[9:] for frame in frames])

    def _snapshot(self) -> list[bytes]:
        chance = self._chance
        size = chance.choice((0, 5, 5, 5, 1000, 2**40, 2**64 - 1))
        numbers = [self._number() for _ in range(3)]
        request = InstallSnapshotRequest(self._header(), *numbers, size=size)
        sizes = [chance.choice((0, 2, 3, 5, 4000)) for _ in range(chance.randrange(4))]
        return [_message(request), *map(chance.randbytes, sizes)]


class GRPCTarget(Target):
    """A follower whose peers come by gRPC, over a real port; its own time is virtual."""

    greeting = b""

    def __init__(self, chance: random.Random) -> None:
        super().__init__(chance)
        self._came: queue.SimpleQueue[RPC | None] = queue.SimpleQueue()
        self._transport = GRPCTransport("127.0.0.1:0")
        self._transport.identify("n1", lambda: CLUSTER)
        self._transport.deliver_to(self._came.put)
        self._channel = grpc.insecure_channel(
            self._transport.local_addr(), (("grpc.enable_http_proxy", 0),)
        )

    def close(self) -> None:
        """Close the port."""
        self._channel.close()
        self._transport.close()

    def encode(self, request: AppendEntriesRequest) -> bytes:
        """Return a request as the only message of a call."""
        return _joined([_message(request)])

    def decode(self, sent: bytes) -> object:
        """Return the last answer."""
        return decode_message(sent[0], sent[1:])

    def _connect(self, data: bytes) -> ByteStream:
        messages = []
        while data:
            size = 4 + int.from_bytes(data[:4], "big")
            messages.append(data[4:size])
            data = data[size:]
        stream = ByteStream(b"", self._chance)
        caller = threading.Thread(target=self._call, args=(messages, stream), daemon=True)
        caller.start()
        while (rpc := self._came.get(timeout=2 * _SECONDS)) is not None:
            self._deliver(rpc)
            self._runtime.run()
            if not rpc._answered:  # it waits for the node's disk
                self._runtime.advance(WAIT_TIMEOUT)
        caller.join()
        return stream

    def _call(self, messages: list[bytes], stream: ByteStream) -> None:
        """Make a call; whether the method expects a stream does not matter to a stranger."""
        call = self._channel.stream_stream(f"/raft.Transport/{self._chance.choice(_METHODS)}")
        known = ("raft-server-bin", b"n1"), ("raft-cluster-bin", CLUSTER.encode())
        try:
            for answer in call(iter(messages), _SECONDS, known):
                stream.sent[:] = answer
            stream.is_closed = True
        except grpc.RpcError as error:
            stream.is_closed = error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED
        finally:
            self._came.put(None)
