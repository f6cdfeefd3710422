"""Transports, which carry RPCs between servers: in memory, over TCP and over TLS."""

from raft.transport.certificates import MutualTLS
from raft.transport.inmem import InmemTransport
from raft.transport.network import NetworkTransport
from raft.transport.stream import SocketStream, Stream, StreamLayer
from raft.transport.tcp import TCPStreamLayer, TCPTransport
from raft.transport.tls import TLSStreamLayer, TLSTransport

__all__ = [
    "InmemTransport",
    "MutualTLS",
    "NetworkTransport",
    "SocketStream",
    "Stream",
    "StreamLayer",
    "TCPStreamLayer",
    "TCPTransport",
    "TLSStreamLayer",
    "TLSTransport",
]
