"""The bytes between `raft.client` and `raft.endpoint`: frames of a length, a number, and CBOR.

A request is `[method, arguments...]`. Its answer has the same number, and is what `raft.encoding.results`
writes. Requests are answered in any order. No data after the number of a request ends the wait for
its answer.

Within one machine they go through a socket file, which only its owner may open. Over TCP both sides
must prove who they are: by certificates, or by a secret that both know.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
import struct
import sys
from collections.abc import Callable, Collection, Iterator, Sequence

from raft.errors import InvalidConfigError, ProtocolError, RaftError, WrongServerError
from raft.runtime import THREADS, Deadline
from raft.transport.certificates import MutualTLS
from raft.transport.listening import split_address
from raft.transport.secret import SecretStream, check_secrets
from raft.transport.stream import SocketStream
from raft.transport.tcp import tune
from raft.transport.tls import TLSStream
from raft.types import ServerID
from raft.util.files import warn_of_others

VERSION = 1
GREETING = b"raft endpoint %d\n" % VERSION
"""Both sides begin with it."""
FULL = b"raft serves all\n"
"""What an endpoint says instead when it can serve no more clients; as long as the greeting."""

_CREDENTIALS = struct.Struct("3i")  # process, user, group
_HEAD = struct.Struct(">IQ")  # the bytes of content, and the number of the request
LARGE = 64 * 1024  # bytes of a request or an answer that counts against what clients may have kept
_PIECE = 32 * 1024  # bytes that are read at a time; each connection has so many
MOST_REQUESTS = 512  # of one client that have no answer; further ones wait there
HANDSHAKE = 10.0  # seconds for connecting, and for the proofs of both sides
_BACKLOG = 1024  # connections that have not been taken yet
_LONGEST_PATH = 107 if sys.platform.startswith("linux") else 103  # as the system has it
_UNIX, _TCP = "unix://", "tcp://"


class Address:
    """Where an endpoint is, and how the two sides prove who they are."""

    def __init__(
        self,
        address: str,
        secret: bytes | Sequence[bytes] | None = None,
        tls: MutualTLS | None = None,
        authorize: Collection[ServerID] = (),
    ) -> None:
        # It comes from a variable as a rule, and files of variables keep quotes and line ends.
        address = address.strip().strip("'\"").strip()
        self.address = address
        self.path = address.removeprefix(_UNIX) if address.startswith(f"{_UNIX}/") else ""
        self._secrets = None if secret is None else check_secrets(secret)
        self._tls = tls
        if isinstance(authorize, str | bytes):
            raise InvalidConfigError(f"authorize must be a set of server ids, not {authorize!r}")
        self._authorized = frozenset(authorize)
        if self.path:
            if len(os.fsencode(self.path)) > _LONGEST_PATH:
                raise InvalidConfigError(
                    f"the path of a socket has at most {_LONGEST_PATH} bytes: {self.path} is"
                    " longer. Set RAFT_SOCKET to a shorter one"
                )
            return
        if not address.startswith(_TCP):
            raise InvalidConfigError(
                f"{address!r} is not an address of an endpoint: give a whole path, as in"
                " unix:///run/app/raft.sock, or tcp://10.0.0.1:7100"
            )
        if "," in address:
            raise InvalidConfigError(
                f"{address!r} has several addresses: give one that leads to all nodes, such as that"
                " of a load balancer"
            )
        try:
            self._target = split_address(address.removeprefix(_TCP))
        except ValueError as error:
            raise InvalidConfigError(
                f"{address!r} is not the address of an endpoint: {error}"
            ) from None
        if (tls is None) == (secret is None) or (tls is not None and not self._authorized):
            raise InvalidConfigError(
                "who reaches a TCP port may do everything, so both sides must prove who they are:"
                " give secret=..., or tls=... with authorize=... for the ids of the other side"
            )

    def __str__(self) -> str:
        return self.address

    def reload(self, tls: MutualTLS) -> None:
        """Use other certificates from now on."""
        if self._tls is None:
            raise InvalidConfigError(
                f"{self} was made without certificates: there are none to renew"
            )
        self._tls = tls

    def listen(self) -> socket.socket:
        """Return a socket that takes connections, at a port or a file of its own."""
        try:
            if not self.path:
                return socket.create_server(self._target, backlog=_BACKLOG)
            warn_of_others(os.path.dirname(self.path))
            _remove_left_behind(self.path)
            listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                os.fchmod(listening.fileno(), 0o600)  # so Linux makes the file
                listening.bind(self.path)
                if not sys.platform.startswith("linux"):  # it would follow a link put there
                    os.chmod(self.path, 0o600)  # nobody can connect before `listen`
                listening.listen(_BACKLOG)
            except BaseException:
                listening.close()
                raise
            return listening
        except OSError as error:
            raise InvalidConfigError(f"cannot listen at {self}: {error}") from error

    def dial(self, timeout: float) -> SocketStream:
        """Connect; raise `OSError` or a `RaftError` if that fails, or takes too long."""
        deadline = Deadline(THREADS, timeout)
        if self.path:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                sock.setblocking(False)  # else a process that hangs could hold us for ever
                sock.connect(self.path)
                _check_user(sock, self.path)
            except BaseException:
                sock.close()
                raise
        else:
            sock = socket.create_connection(self._target, timeout)
        stream = self.stream(sock, str(self), inbound=False)
        try:
            greet(stream, deadline)
        except BaseException:
            stream.close()
            raise
        return stream

    def stream(self, sock: socket.socket, peer: str, *, inbound: bool) -> SocketStream:
        """Return the stream over a connected socket; `greet` makes it ready."""
        if not self.path:
            tune(sock)
        if self._secrets is not None:
            return SecretStream(sock, peer, THREADS, _ignore, self._secrets, inbound=inbound)
        if self._tls is not None:
            self._tls.check()
            context = self._tls.server if inbound else self._tls.client
            admits = self._authorized.__contains__
            return TLSStream(sock, peer, THREADS, _ignore, context, admits, inbound=inbound)
        return SocketStream(sock, peer, THREADS, _ignore)


def _ignore(_: SocketStream) -> None:
    """Nobody keeps a list."""


def _remove_left_behind(path: str) -> None:
    """Remove a socket file whose process has ended."""
    if not os.path.lexists(path):
        return
    if not stat.S_ISSOCK(os.lstat(path).st_mode):
        raise InvalidConfigError(f"{path} is another file, not a socket: give a new name")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        code = probe.connect_ex(path)
    if code != errno.ECONNREFUSED and (code != errno.EACCES or _is_bound(path)):
        raise InvalidConfigError(f"{path} is in use: another process serves a node there")
    os.unlink(path)


def _is_bound(path: str) -> bool:
    """Tell whether a process has a socket file that belongs to another user; if unsure, it has."""
    try:
        with open("/proc/net/unix", "rb") as sockets:  # Linux has a line for each
            return b" %b\n" % os.fsencode(path) in sockets.read()
    except OSError:
        return True


def _check_user(sock: socket.socket, path: str) -> None:
    """Raise unless this user or root listens there; root believes the owner of the folder, too.

    Anybody else could have made folder and file first, to read commands and to answer them.
    """
    if not hasattr(socket, "SO_PEERCRED"):
        return
    said = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user, _ = _CREDENTIALS.unpack(said)
    own = os.geteuid() or os.stat(os.path.dirname(path)).st_uid
    if user not in (own, 0):
        raise WrongServerError(f"user {user} has made {path}: use a folder that is yours alone")


def greet(stream: SocketStream, deadline: Deadline, greeting: bytes = GREETING) -> None:
    """Prove to each other who both sides are, and agree on the protocol; raises if that fails."""
    proven = stream.secure(deadline.remaining())
    if proven is not None and not proven:
        raise WrongServerError(f"the certificate of {stream.peer} names no server")
    stream.send(greeting, deadline.remaining())
    said = bytearray(len(GREETING))
    rest = memoryview(said)
    while rest:
        count = stream.receive_into(rest, deadline.remaining())
        if not count:
            raise ProtocolError(f"{stream.peer} has closed the connection at once")
        rest = rest[count:]
    if said == FULL:
        raise RaftError("it serves as many clients as it can: close those that are not used")
    if said != GREETING:
        raise ProtocolError(f"{stream.peer} does not speak version {VERSION} of this protocol")


def frame(number: int, data: bytes) -> bytes:
    """Return what is sent for a request, or for the answer to it."""
    return _HEAD.pack(len(data), number) + data


class Frames:
    """Finds the frames in what one side sends."""

    def __init__(self, most: int, has_room: Callable[[int], bool] = lambda _: True) -> None:
        """Keep no data of more than `most` bytes, or without room: None comes instead."""
        self._most = most
        self._has_room = has_room
        self.lacked_room = False  # was that why the latest None came?
        self._buffer = bytearray()
        self._ignored = 0  # bytes to come of a frame that is too long

    def held(self) -> int:
        """Return the bytes of a frame that is not whole yet."""
        return len(self._buffer)

    def take(self, piece: memoryview) -> Iterator[tuple[int, bytes | None]]:
        """Yield the number and the data of each frame that is whole now."""
        skipped = min(self._ignored, len(piece))
        self._ignored -= skipped
        buffer = self._buffer
        buffer += piece[skipped:]
        at = 0
        while len(buffer) - at >= _HEAD.size:
            size, number = _HEAD.unpack_from(buffer, at)
            begin = at + _HEAD.size
            self.lacked_room = LARGE < size <= self._most and not self._has_room(size)
            if size > self._most or self.lacked_room:
                yield number, None
                at = min(begin + size, len(buffer))
                self._ignored = begin + size - at
            elif len(buffer) < begin + size:
                break
            else:
                at = begin + size
                yield number, bytes(buffer[begin:at])
        del buffer[:at]


def read_frames(stream: SocketStream, most: int) -> Iterator[tuple[int, bytes | None]]:
    """Yield the frames that come, as `Frames` does, until the other side ends."""
    piece, frames = memoryview(bytearray(_PIECE)), Frames(most)
    while count := stream.receive_into(piece, None):
        yield from frames.take(piece[:count])
