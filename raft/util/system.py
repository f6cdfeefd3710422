"""The system calls that differ between Linux, macOS and Windows.

No other module names such a call, or asks which system it runs on: `tests/test_layering.py` checks
that. Linux is for production. On the others, a call does what a developer's node needs, and may be
slower. Calls are looked up when they are made, because gevent and tests replace them.
"""

import ctypes
import errno
import faulthandler
import io
import math
import mmap
import os
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

if sys.platform == "win32":
    import msvcrt

    from raft.util import system_windows
else:
    import fcntl
    import resource
    import termios

_IS_LINUX = sys.platform == "linux"
_Path = str | os.PathLike[str]

# ---- clocks ----

# freezegun replaces `time.monotonic` and `time.time_ns`, but not `clock_gettime`. So these are the
# real clocks, even if this module is first imported under `freeze_time`.
if sys.platform == "win32":
    _clocks = vars(sys.modules.get("freezegun.api", time))  # freezegun keeps the originals
    monotonic = elapsed = partial(_clocks.get("real_perf_counter", time.perf_counter))
    wall_time_ns = partial(_clocks.get("real_time_ns", time.time_ns))
else:
    # `monotonic` is the clock of `time.monotonic`. `elapsed` also runs while the machine is
    # suspended, as CLOCK_MONOTONIC does on macOS, but not on Linux.
    _MONOTONIC = time.CLOCK_MONOTONIC
    monotonic = partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", _MONOTONIC))
    elapsed = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", _MONOTONIC))
    wall_time_ns = partial(time.clock_gettime_ns, time.CLOCK_REALTIME)

# ---- processes ----

STOP_SIGNALS: tuple[int, ...]
HANGUP_SIGNAL: int | None
WAKE_SIGNAL: int | None
"""A signal that nothing else uses, and that a process ignores by default."""
if sys.platform == "win32":
    STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
    HANGUP_SIGNAL = WAKE_SIGNAL = None
else:
    STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
    HANGUP_SIGNAL, WAKE_SIGNAL = signal.SIGHUP, signal.SIGURG

_MADV_WIPEONFORK = 18  # the `madvise` flag that zeroes memory in a forked child (Linux 4.14+)
_M_ARENA_MAX = -8  # the parameter number of M_ARENA_MAX in mallopt(3)
_OPEN_MAX = 10240  # macOS reports an infinite hard limit on open files, but may refuse more


HAS_PROCESS_GROUPS = sys.platform != "win32"
"""False if a process cannot signal a command together with its descendants."""


def start_child(command: list[str], variables: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start the one child that this process supervises. It must poll `is_supervised_by`."""
    if sys.platform == "win32":
        system_windows.begin_supervising()
    return subprocess.Popen(command, env=variables)


def ask_to_stop(child: subprocess.Popen[bytes]) -> None:
    """Ask that child to stop. On Windows, `terminate` would kill it."""
    if sys.platform == "win32":
        system_windows.end_supervising()
    else:
        child.terminate()


def is_supervised_by(pid: str) -> bool:
    """Return False once this supervisor has ended, or on Windows has called `ask_to_stop`."""
    if sys.platform == "win32":
        return system_windows.is_supervising(pid)
    return pid == str(parent_id())


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Like `os.register_at_fork`. Windows cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(**hooks)


FORK_LOCK = threading.RLock()
"""Delays forks between opening a socket and recording it. Never block while holding it."""
register_at_fork(
    before=FORK_LOCK.acquire,
    after_in_parent=FORK_LOCK.release,
    # Not `release`, because uWSGI can call this hook without the other two.
    after_in_child=lambda: FORK_LOCK._at_fork_reinit(),  # type: ignore[attr-defined]
)


def set_blocked_signals(numbers: Iterable[int], *, add: bool = False) -> Iterable[int]:
    """Replace or extend the signals that this thread blocks, and return the previous ones."""
    if sys.platform == "win32":
        return ()
    return signal.pthread_sigmask(signal.SIG_BLOCK if add else signal.SIG_SETMASK, numbers)


def map_wipe_on_fork_byte() -> mmap.mmap | None:
    """Return a one-byte mapping that reads 1 here and 0 in a forked child. Only Linux has that."""
    if sys.platform == "linux":
        with suppress(OSError, AttributeError, ValueError):
            memory = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            memory.madvise(_MADV_WIPEONFORK)
            memory[0] = 1
            return memory
    return None


def prepare_output(stream: io.TextIOWrapper) -> None:
    """Let a command print any text, so that it cannot fail after it has taken effect."""
    if sys.platform == "win32":
        # A pipe or a file would get the ANSI code page, and a second CR in each row of CSV.
        stream.reconfigure(encoding="utf-8", errors="backslashreplace", newline="")
    elif stream.errors == "strict":  # the locale may lack a key's characters
        stream.reconfigure(errors="backslashreplace")


def has_one_core() -> bool:
    """Return True if the process is known to be limited to one CPU core."""
    cores = getattr(os, "sched_getaffinity", None)
    return cores is not None and len(cores(0)) == 1


def user_id() -> int:
    """Return the effective user id. On Windows that is 0, like the owner of every file."""
    if sys.platform == "win32":
        return 0
    return os.geteuid()


def parent_id() -> int | None:
    """Return the parent's process id, or None on Windows, where it often names a launcher."""
    return None if sys.platform == "win32" else os.getppid()


def open_file_limit() -> int:
    """Return the maximum number of open files, or less than 1 if there is no such limit."""
    if sys.platform == "win32":
        return 0
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def connection_limit(least: int) -> int:
    """Return a port's limit on inbound connections, from `least` to 1,024 by `ulimit -n`."""
    return max(least, min(1024, open_file_limit() // 8))


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files to the hard limit. Each client uses two descriptors."""
    if sys.platform != "win32":
        soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = hard_limit if _IS_LINUX else max(soft_limit, min(hard_limit, _OPEN_MAX))
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))


def enable_crash_tracebacks() -> None:
    """Print a traceback for a crash, and for SIGUSR1, which works even if a call holds the GIL."""
    with suppress(AttributeError, OSError, RuntimeError, ValueError):  # stderr may be no real file
        if not faulthandler.is_enabled():
            faulthandler.enable(all_threads=False)  # a list of all threads ends after 100
        if sys.platform != "win32" and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
            faulthandler.register(signal.SIGUSR1)


def limit_malloc_arenas() -> None:
    """Limit glibc's malloc to one arena, unless MALLOC_ARENA_MAX is set.

    By default glibc creates up to eight arenas per core, and each stays at its peak size. One is
    enough, because the GIL lets only one Python thread run at a time.
    """
    if _IS_LINUX and "MALLOC_ARENA_MAX" not in os.environ:
        set_option = getattr(ctypes.CDLL(None), "mallopt", None)  # not every C library has mallopt
        if set_option is not None:
            set_option(_M_ARENA_MAX, 1)


# ---- files ----

HAS_FILE_MODES = sys.platform != "win32"
"""False if `st_mode` and `st_uid` say nothing about who may use a file."""

OPEN_FILES_PIN_FOLDERS = sys.platform == "win32"
"""True if a folder cannot be renamed or deleted while a file in it is open."""
IN_USE_ERRORS = (PermissionError,) if sys.platform == "win32" else ()
"""The errors of deleting or renaming a file that is open elsewhere."""

if sys.platform == "win32":
    PIPE_FLAGS = os.O_BINARY
    _FULL_SYNC = None
else:
    PIPE_FLAGS = os.O_NOCTTY | os.O_NOFOLLOW
    _FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)  # only on macOS

_DSYNC = getattr(os, "RWF_DSYNC", 0)  # only on Linux
_LOCKED_BYTE = 1 << 40  # a lock of Windows also blocks readers, so it lies beyond the data
# A reader or a virus scanner holds a file only briefly, so a rename waits a second in all.
_IN_USE_RETRIES, _IN_USE_RETRY_DELAY = 50, 0.02
_ZEROS_BYTES = 1 << 20  # bytes per write when a file is filled with zeros
_seek_lock = threading.Lock()  # Windows reads and writes only at a file's one position


def open_private(path: _Path, flags: int) -> int:
    """Like `os.open`, but never block, and create a file that only this user can open.

    The file can be renamed or deleted while it is open. Except on Windows, a symlink is refused.
    """
    if sys.platform == "win32":
        return system_windows.open_private(path, flags)
    return os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)


@contextmanager
def _positioned(descriptor: int, offset: int) -> Iterator[None]:
    with _seek_lock:
        before = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, offset, os.SEEK_SET)
        try:
            yield
        finally:
            os.lseek(descriptor, before, os.SEEK_SET)


def pread(descriptor: int, size: int, offset: int) -> bytes:
    """Read at `offset`, and leave the file's position alone."""
    if sys.platform == "win32":
        with _positioned(descriptor, offset):
            return os.read(descriptor, size)
    return os.pread(descriptor, size, offset)


def pread_into(descriptor: int, buffer: bytearray, offset: int) -> int:
    """Like `pread`, but fill the start of `buffer`, and return the number of bytes."""
    if sys.platform == "win32":
        data = pread(descriptor, len(buffer), offset)
        buffer[: len(data)] = data
        return len(data)
    return os.preadv(descriptor, [buffer], offset)


def pwrite(descriptor: int, data: bytes | bytearray | memoryview, offset: int) -> int:
    """Write at `offset`, and leave the file's position alone."""
    if sys.platform == "win32":
        with _positioned(descriptor, offset):
            return os.write(descriptor, data)
    return os.pwrite(descriptor, data, offset)


def pwrite_durably(descriptor: int, data: bytes, offset: int) -> int | None:
    """Write and sync in one system call. Return None, and write nothing, if there is none."""
    if sys.platform != "win32" and _DSYNC:
        try:
            return os.pwritev(descriptor, [data], offset, _DSYNC)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS):  # gVisor, and Linux before 4.7
                raise
    return None


def sync(descriptor: int) -> None:
    """Flush a file to disk. On macOS use F_FULLFSYNC, since `fsync` stops at the drive's cache."""
    if sys.platform != "win32" and _FULL_SYNC is not None:
        with suppress(OSError):  # not every file system supports it
            fcntl.fcntl(descriptor, _FULL_SYNC)
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync`, but may leave out metadata that reading the file does not need."""
    getattr(os, "fdatasync", sync)(descriptor)


def sync_directory(path: _Path) -> None:
    """Make a directory's entries durable, if the file system supports syncing directories."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync(descriptor)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # from network file systems
                raise
        finally:
            os.close(descriptor)


def sync_tree(folder: _Path) -> None:
    """Flush all files in and below a folder."""
    if sys.platform == "win32":
        for parent, _, names in os.walk(folder):
            for name in names:
                with open(os.path.join(parent, name), "r+b") as file:
                    sync(file.fileno())
    else:
        os.sync()


def retry_while_in_use(rename: Callable[[], object]) -> None:
    """Call `rename`. On Windows, first wait briefly for a reader or a virus scanner to finish."""
    for _ in range(_IN_USE_RETRIES):
        with suppress(*IN_USE_ERRORS):
            rename()
            return
        time.sleep(_IN_USE_RETRY_DELAY)
    rename()


def lock_file(descriptor: int, *, shared: bool = False) -> None:
    """Lock a file until it is unlocked or closed. Raise `BlockingIOError` instead of waiting."""
    if sys.platform == "win32":
        try:
            with _positioned(descriptor, _LOCKED_BYTE):
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except OSError as error:  # Wine sets no errno
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from error
    else:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def unlock_file(descriptor: int) -> None:
    """Release the lock, even if a child process has a copy of the descriptor."""
    if sys.platform == "win32":
        with _positioned(descriptor, _LOCKED_BYTE):
            msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def make_private(descriptor: int) -> None:
    """Give an open file the mode 0600. On Windows it keeps the rights that it was created with."""
    if sys.platform != "win32":
        os.fchmod(descriptor, 0o600)


def allocate(descriptor: int, size: int) -> None:
    """Allocate `size` bytes of disk space for a file, by writing zeros if fallocate is missing."""
    if (fallocate := getattr(os, "posix_fallocate", None)) is not None:
        try:
            fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):  # from ZFS, among others
                raise
    for start in range(0, size, _ZEROS_BYTES):
        pwrite(descriptor, bytes(min(_ZEROS_BYTES, size - start)), start)


def allocated_bytes(descriptor: int, size: int) -> int:
    """Return how many of a file's `size` bytes are not in holes. This rewinds the file."""
    if sys.platform == "win32":
        return size
    filled = end = 0
    try:
        while end < size:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
            filled += end - start
    except OSError as error:
        if error.errno != errno.ENXIO:  # ENXIO means that the rest of the file is a hole
            raise
    os.lseek(descriptor, 0, os.SEEK_SET)
    return filled


class FreeSpace(NamedTuple):
    """The room that a file system has for unprivileged users."""

    bytes: int
    inodes: int | None  # None if it does not limit them


def free_space(path: _Path) -> FreeSpace:
    """Return the room on the file system that holds `path`."""
    if sys.platform == "win32":
        return FreeSpace(shutil.disk_usage(path).free, None)
    status = os.statvfs(path)
    return FreeSpace(status.f_bavail * status.f_frsize, status.f_favail if status.f_files else None)


# ---- waiting for sockets ----

if sys.platform == "win32":
    POLLIN, POLLOUT, POLLERR, POLLHUP = 1, 4, 8, 16
    CONNECTING_ERRNO = errno.EWOULDBLOCK
else:
    POLLIN, POLLOUT = select.POLLIN, select.POLLOUT
    POLLERR, POLLHUP = select.POLLERR, select.POLLHUP
    CONNECTING_ERRNO = errno.EINPROGRESS
POLLRDHUP: int = getattr(select, "POLLRDHUP", 0)  # only on Linux

MAX_CLIENTS = 500 if sys.platform == "win32" else 1024
"""The clients that one selector may serve. On Windows it cannot watch more than 512 sockets."""

CLOSE_POLL_INTERVAL = math.inf if _IS_LINUX else 0.05
"""Seconds after which a thread that waits for a socket must check whether it has been closed.

Only on Linux does `shutdown` end every wait, even for a socket that is listening or connecting.
"""

_MAX_POLL_SECONDS = (2**31 - 1) / 1000  # `poll` raises if the milliseconds overflow a C int
# `fcntl.ioctl` does not release the GIL if its buffer is larger than 1,024 bytes. We want that
# here: the ioctl runs for every message, and reacquiring the GIL can take milliseconds.
_IOCTL_BUFFER_BYTES = 1025


def socket_error(code: int) -> OSError:
    """Return the exception for the result of `connect_ex`, or for the value of SO_ERROR."""
    if sys.platform == "win32":
        if code == errno.ECONNREFUSED:  # the advice for a stopped peer looks for this text
            return ConnectionRefusedError(code, "Connection refused")
        return ctypes.WinError(code)
    return OSError(code, os.strerror(code))


def milliseconds(timeout: float | None) -> int | None:
    """Convert a timeout in seconds to milliseconds for `poll`, capped at about 24 days."""
    if timeout is None:
        return None
    return math.ceil(min(timeout, _MAX_POLL_SECONDS) * 1000) if timeout > 0 else 0


def make_poller(descriptor: int, events: int) -> Any:
    """Return a `select.poll` object for a descriptor. Windows and eventlet have none."""
    if sys.platform == "win32" or not hasattr(select, "poll"):
        return None
    poller = select.poll()
    poller.register(descriptor, events)
    return poller


def wait_for(descriptor: int, events: int, timeout: float | None) -> int:
    """Wait for poll events on a file descriptor. Return the ready events, or 0 on timeout."""
    if (poller := make_poller(descriptor, events)) is not None:
        ready = poller.poll(milliseconds(timeout))
        return int(ready[0][1]) if ready else 0
    readable = [descriptor] if events & POLLIN else []
    writable = [descriptor] if events & POLLOUT else []
    failing = [descriptor] if sys.platform == "win32" else []  # reports a failed `connect`
    timeout = timeout and min(timeout, _MAX_POLL_SECONDS)
    can_read, can_write, failed = select.select(readable, writable, failing, timeout)
    return POLLIN * len(can_read) | POLLOUT * len(can_write) | POLLERR * len(failed)


def wait_for_socket(
    sock: socket.socket, events: int, timeout: float | None, is_closed: Callable[[], bool]
) -> int:
    """Like `wait_for`, but also return soon after another thread has shut the socket down."""
    if _IS_LINUX:
        return wait_for(sock.fileno(), events, timeout)
    end = math.inf if timeout is None else monotonic() + timeout
    while not (events == POLLRDHUP and _is_hung_up(sock)):
        left = max(0.0, end - monotonic())
        ready = wait_for(sock.fileno(), events, min(left, CLOSE_POLL_INTERVAL))
        if ready or is_closed() or left <= CLOSE_POLL_INTERVAL:
            return ready
    return POLLHUP


def _is_hung_up(sock: socket.socket) -> bool:
    """Stand in for POLLRDHUP. Unread data hides the end of the stream."""
    try:
        return not sock.recv(1, socket.MSG_PEEK)
    except OSError as error:
        return isinstance(error, ConnectionError)


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return the number of bytes in the kernel's send queue, or 0 if that is unknown."""
    if sys.platform == "linux":
        with suppress(OSError):
            buffer = bytearray(_IOCTL_BUFFER_BYTES)
            fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, buffer)
            return int.from_bytes(buffer[:4], sys.byteorder)
    return 0


def set_keepalive(sock: socket.socket, seconds: int, probes: int) -> None:
    """Probe an idle TCP connection at this interval, and end it after so many lost probes."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", seconds),
        ("TCP_KEEPALIVE", seconds),  # the macOS name for TCP_KEEPIDLE
        ("TCP_KEEPINTVL", seconds),
        ("TCP_KEEPCNT", probes),
    ):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


# ---- local sockets ----

HAS_UNIX_SOCKETS = sys.platform != "win32"
"""False if `raft.ipc.port_file` stands in for them."""
MAX_SOCKET_PATH_BYTES = 107 if _IS_LINUX else 103

_CREDENTIALS = struct.Struct("3i")  # struct ucred: pid, uid, gid
_XUCRED = struct.Struct("2Ih16I")  # struct xucred: version, uid, number of groups, groups
_SOL_LOCAL = 0
# Hard-coded, because a Python built on an old system lacks these constants even on a new kernel.
_SO_PEERPIDFD, _PIDFD_OPEN = 77, 434
_UNSUPPORTED_ARCHITECTURES = ("alpha", "ia64", "mips", "parisc", "sparc")
_HAS_PIDFD = _IS_LINUX and not os.uname().machine.startswith(_UNSUPPORTED_ARCHITECTURES)


def local_socket(kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a new Unix socket."""
    if sys.platform == "win32":
        raise OSError(errno.EAFNOSUPPORT, "Unix sockets are not available on Windows")
    return socket.socket(socket.AF_UNIX, kind)


def bind_privately(sock: socket.socket, path: str) -> None:
    """Bind a Unix socket, which is not listening yet, to a file that only this user can open."""
    if _IS_LINUX:  # avoid `chmod`, which would follow a symlink planted at the path
        os.fchmod(sock.fileno(), 0o600)  # the file gets this mode
        sock.bind(path)
    else:  # macOS refuses `fchmod` for a socket
        sock.bind(path)
        os.chmod(path, 0o600)  # no client can connect before `listen`


def is_bound(path: str) -> bool:
    """Return True if a process is bound to this socket path, or if that cannot be determined."""
    try:
        with open("/proc/net/unix", "rb") as sockets:  # Linux lists every Unix socket here
            return b" %b\n" % os.fsencode(path) in sockets.read()
    except OSError:
        return True


def peer_user(sock: socket.socket) -> int | None:
    """Return the user id of a Unix socket's peer, or None if that is unknown."""
    if (option := getattr(socket, "LOCAL_PEERCRED", None)) is not None:  # macOS
        return int(_XUCRED.unpack(sock.getsockopt(_SOL_LOCAL, option, _XUCRED.size))[1])
    credentials = _peer_credentials(sock)
    return None if credentials is None else credentials[1]


def _peer_credentials(sock: socket.socket) -> tuple[int, ...] | None:
    if (option := getattr(socket, "SO_PEERCRED", None)) is None:
        return None
    return _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, option, _CREDENTIALS.size))


def open_peer_pidfd(sock: socket.socket) -> int:
    """Return a descriptor that is readable once a Unix socket's peer has exited, or else -1."""
    if _HAS_PIDFD and sock.family == socket.AF_UNIX:
        with suppress(OSError):  # needs Linux 6.5; works even if the peer is in another container
            return sock.getsockopt(socket.SOL_SOCKET, _SO_PEERPIDFD)
        with suppress(OSError):  # the kernel is too old, or the process has already exited
            if credentials := _peer_credentials(sock):
                arguments = map(ctypes.c_long, (_PIDFD_OPEN, credentials[0], 0))
                return int(ctypes.CDLL(None).syscall(*arguments))
    return -1


def processor_seconds() -> float:
    """Return the processor time that all threads of this process have used."""
    return time.process_time()
