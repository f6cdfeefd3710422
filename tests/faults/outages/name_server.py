"""A minimal DNS server (RFC 1035) for the hosts of `network.py`. It runs in their namespace."""

import socket
import struct

DOMAIN = "raft.test"
SWITCH_ADDRESS = "10.78.0.100"

_HEADER_BYTES = 12
_TYPE_A = b"\0\1"
_RESPONSE_FLAGS = 0x8580  # an authoritative response without an error


def address_of(host: str) -> str:
    """Return the IP address of a host such as n1."""
    return f"10.78.0.{host.removeprefix('n')}"


def respond(query: bytes) -> bytes:
    """Return the address that the name's first label stands for, if the query asks for IPv4."""
    question = query[_HEADER_BYTES : query.index(b"\0", _HEADER_BYTES) + 5]
    host, record = question[1 : 1 + question[0]].decode(), b""
    if question[-4:-2] == _TYPE_A and host.removeprefix("n").isdecimal():
        record = struct.pack(">HHHIH", 0xC000 | _HEADER_BYTES, 1, 1, 0, 4)
        record += socket.inet_aton(address_of(host))
    header = query[:2] + struct.pack(">5H", _RESPONSE_FLAGS, 1, bool(record), 0, 0)
    return header + question + record


def main() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((SWITCH_ADDRESS, 53))
        while True:
            query, sender = sock.recvfrom(512)
            sock.sendto(respond(query), sender)


if __name__ == "__main__":
    main()
