"""Decodes the messages of test_texts.py with released sources, and prints the type of each."""

import io
import pickle
import sys

import msgpack

import raft
from raft.codec import decode_message
from raft.encoding.results import Raised, decode_answer, decode_result
from raft.runtime import THREADS, Deadline
from raft.transport.connection import Connection


class Bytes(io.BytesIO):
    """A stream in memory."""

    peer = "peer"

    def send(self, data, _timeout):
        self.write(data)

    def receive_into(self, buffer, _timeout):
        return self.readinto(buffer)


def frame(data):
    """Apply the size limit of responses, which is the smallest."""
    try:
        return decode_message(*Connection(Bytes(data), THREADS).receive_response_frame(None))
    except raft.RaftError as error:
        return error


DECODERS = {
    "frame": frame,
    "greeting": lambda i: Connection(Bytes(i), THREADS)._receive_greeting(Deadline(THREADS, None)),
    "go_error": lambda data: next(msgpack.Unpacker(io.BytesIO(data))),
    "answer": decode_answer,
    "forwarded": lambda data: decode_result(frame(data).answer),
}

if __name__ == "__main__":
    print(raft.__version__)
    for decoder, data in pickle.load(sys.stdin.buffer):
        found = DECODERS[decoder](data)
        print(type(found.error if isinstance(found, Raised) else found).__name__)
