"""A model of macOS: with this folder on PYTHONPATH, Python on Linux follows Apple's rules.

Each rule names its source: a manual page of xnu 11417 or Libc 1725, or, where the pages are silent,
a file of that kernel. The rules replace Python's wrappers of the system calls, so they do not reach
C extensions such as SQLite, gevent's sockets, other programs, or `python -I`. The model has no
kqueue, no case-insensitive disk, no sleep, and not the BSD meaning of SO_REUSEADDR.
"""

import errno
import fcntl
import mmap
import os
import resource
import select
import selectors  # noqa: F401 - chooses epoll now, which stands in for kqueue
import signal
import socket
import stat
import struct
import subprocess
import sys
import sysconfig
import time
import types
from contextlib import suppress

_FOLDER = os.path.dirname(os.path.abspath(__file__))
_OPEN_MAX = 10240  # sys/syslimits.h
_SOMAXCONN = 128  # listen(2)
_MAX_SOCKET_PATH_BYTES = 103  # unix(4): `sun_path` has 104 bytes, and Python adds a zero
_UNIX_BUFFER_BYTES = 8192  # PIPSIZ in kern/uipc_usrreq.c
_SOL_LOCAL = 0  # sys/un.h
_XUCRED = struct.Struct("IIh16I")  # sys/ucred.h: version, user, number of groups, groups

# What the rules themselves need of Linux.
_POLLRDHUP, _SO_PEERCRED = select.POLLRDHUP, socket.SO_PEERCRED
_TIOCOUTQ, _MADV_WIPEONFORK = 0x5411, 18
_linux_poll, _linux_fsync, _linux_getrlimit = select.poll, os.fsync, resource.getrlimit
_linux_getsockopt = socket.socket.getsockopt

# ---- names ----

# Apple has no manual page for these calls. The constants are missing from tcp(4), getsockopt(2),
# send(2), open(2), poll(2), getrusage(2) and clock_gettime(3).
_ONLY_ON_LINUX = {
    os: "copy_file_range eventfd fdatasync getrandom memfd_create pidfd_open pipe2 posix_fadvise"
    " posix_fallocate sched_getaffinity sched_setaffinity setns splice unshare"
    " O_DIRECT O_PATH O_TMPFILE RWF_DSYNC RWF_SYNC",
    resource: "prlimit RUSAGE_THREAD",
    select: "POLLRDHUP",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "MSG_MORE SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "pthread_getcpuclockid CLOCK_BOOTTIME",
}

# From Python 3.13, this function calls `sched_getaffinity` on Linux, and is `cpu_count` on macOS.
if hasattr(os, "process_cpu_count"):
    os.process_cpu_count = os.cpu_count

# clock_gettime(3): CLOCK_MONOTONIC runs while the machine sleeps, and CLOCK_UPTIME_RAW does not.
time.CLOCK_UPTIME_RAW, time.CLOCK_MONOTONIC = time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE  # tcp(4)
socket.LOCAL_PEERCRED = 1  # unix(4)
fcntl.F_FULLFSYNC = 51  # fcntl(2)
for module, names in _ONLY_ON_LINUX.items():
    for name in names.split():
        vars(module).pop(name, None)

sysconfig.get_config_vars()  # reads a file that is named after the real system
sys.platform = "darwin"  # this also makes `multiprocessing` spawn instead of fork
sys.modules["_scproxy"] = types.ModuleType("_scproxy")  # `urllib` imports this on macOS
vars(sys.modules["_scproxy"]).update(
    _get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False}
)


def _replaces(owner, *names):
    """Put the decorated rule in place of these functions. Its first argument is the original."""

    def install(rule):
        def replace(name):
            original = getattr(owner, name)

            def call(*args, **kwargs):
                return rule(original, *args, **kwargs)

            # As with a built-in function, a class that stores this one must not make it a method.
            setattr(owner, name, call if isinstance(owner, type) else staticmethod(call))

        for name in names:
            replace(name)

    return install


def _error(code, *path):
    return OSError(code, os.strerror(code), *path)


# ---- sockets ----


def _closed_directions(sock):
    """Return whether a socket can receive no more, and whether it can send no more either."""
    descriptor = sock.fileno()  # read once, because another thread may close the socket
    if descriptor < 0:
        return False, False
    poller = _linux_poll()
    poller.register(descriptor, _POLLRDHUP)
    events = sum(ready for _, ready in poller.poll(0))
    at_end = bool(events & _POLLRDHUP)
    return at_end, at_end and bool(events & select.POLLHUP)


def _check_address(sock, address):
    """unix(4): a path is short, and there are no abstract names, which begin with a zero."""
    if sock.family == socket.AF_UNIX:
        path = os.fsencode(address)
        if len(path) > _MAX_SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
        if path.startswith(b"\0"):
            raise _error(errno.ENOENT)


@_replaces(socket.socket, "__init__")
def _small_unix_buffers(original, sock, *args, **kwargs):
    """kern/uipc_usrreq.c: a Unix socket buffers 8 KiB."""
    original(sock, *args, **kwargs)
    if sock.family == socket.AF_UNIX:
        super(socket.socket, sock).setsockopt(
            socket.SOL_SOCKET, socket.SO_SNDBUF, _UNIX_BUFFER_BYTES
        )


@_replaces(socket.socket, "bind")
def _bind(original, sock, address):
    """lo(4): loopback has only the addresses that it was assigned, not all of 127.0.0.0/8."""
    _check_address(sock, address)
    host = address[0] if sock.family == socket.AF_INET else ""
    if host.startswith("127.") and host != "127.0.0.1":
        raise _error(errno.EADDRNOTAVAIL)
    original(sock, address)


@_replaces(socket.socket, "listen")
def _listen(original, sock, backlog=_SOMAXCONN):
    """listen(2): the backlog is silently limited."""
    original(sock, min(backlog, _SOMAXCONN))


@_replaces(socket.socket, "connect")
def _connect(original, sock, address):
    """listen(2): a full backlog refuses a client, just like a socket that nobody listens on."""
    _check_address(sock, address)
    try:
        original(sock, address)
    except BlockingIOError:
        if sock.family != socket.AF_UNIX:
            raise
        raise _error(errno.ECONNREFUSED) from None


@_replaces(socket.socket, "connect_ex")
def _connect_ex(original, sock, address):
    """listen(2), as for `connect`."""
    _check_address(sock, address)
    code = original(sock, address)
    return errno.ECONNREFUSED if (sock.family, code) == (socket.AF_UNIX, errno.EAGAIN) else code


@_replaces(socket.socket, "shutdown")
def _shutdown(original, sock, how):
    """shutdown(2): a listening socket is not connected, so no thread in `accept` is woken.

    kern/uipc_socket.c: after the peer's end of stream, SHUT_RDWR fails and shuts nothing down.
    """
    at_end, is_disconnected = _closed_directions(sock)
    is_listening = _linux_getsockopt(sock, socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    if is_listening or is_disconnected or (at_end and how != socket.SHUT_WR):
        raise _error(errno.ENOTCONN)
    original(sock, how)


@_replaces(socket.socket, "setsockopt", "getpeername")
def _not_after_a_reset(original, sock, *args):
    """getsockopt(2), getpeername(2): EINVAL once the socket has been shut down, as by a reset."""
    _, is_disconnected = _closed_directions(sock)
    if is_disconnected:
        raise _error(errno.EINVAL)
    return original(sock, *args)


@_replaces(socket.socket, "getsockopt")
def _getsockopt(original, sock, level, option, *size):
    """unix(4): LOCAL_PEERCRED returns the peer's user and groups, but no process id."""
    if sock.family == socket.AF_UNIX and (level, option) == (_SOL_LOCAL, socket.LOCAL_PEERCRED):
        _, user, group = struct.unpack("iII", original(sock, socket.SOL_SOCKET, _SO_PEERCRED, 12))
        return _XUCRED.pack(0, user, 1, group, *[0] * 15)[: size[0]]
    return original(sock, level, option, *size)


class _Poll:
    """poll(2): devices are not supported, and POLLHUP excludes POLLOUT.

    kern/sys_generic.c: a descriptor without events reports nothing, not even a hang-up. The peer's
    end of stream is a POLLHUP.
    """

    def __init__(self):
        self._poller = _linux_poll()
        self._devices = set()

    def register(self, file, events=select.POLLIN | select.POLLPRI | select.POLLOUT):
        descriptor = file if isinstance(file, int) else file.fileno()
        with suppress(OSError):  # `poll` itself reports a closed descriptor
            if stat.S_ISCHR(os.fstat(descriptor).st_mode):
                self._devices.add(descriptor)
        if events:
            self._poller.register(descriptor, events | _POLLRDHUP * bool(events & select.POLLIN))
        else:
            self.unregister(descriptor)

    modify = register

    def unregister(self, file):
        self._devices.discard(file if isinstance(file, int) else file.fileno())
        with suppress(KeyError):
            self._poller.unregister(file)

    def poll(self, timeout=None):
        if self._devices:
            return [(descriptor, select.POLLNVAL) for descriptor in self._devices]
        return [(each, self._translate(events)) for each, events in self._poller.poll(timeout)]

    @staticmethod
    def _translate(events):
        if events & (_POLLRDHUP | select.POLLHUP):
            return events & ~(_POLLRDHUP | select.POLLOUT) | select.POLLHUP
        return events


select.poll = _Poll

# ---- files ----


@_replaces(os, "fchmod")
def _fchmod(original, descriptor, mode):
    """chmod(2): EINVAL for a socket."""
    if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        raise _error(errno.EINVAL)
    original(descriptor, mode)


@_replaces(os, "unlink", "remove")
def _unlink(original, path, **options):
    """unlink(2): EPERM for a directory."""
    try:
        original(path, **options)
    except IsADirectoryError:
        raise _error(errno.EPERM, path) from None


os.supports_dir_fd.add(os.unlink)  # `shutil.rmtree` looks for it there


@_replaces(fcntl, "fcntl")
def _fcntl(original, descriptor, command, *args):
    """fsync(2): F_FULLFSYNC does what `fsync` does on Linux."""
    if command == fcntl.F_FULLFSYNC:
        return _linux_fsync(descriptor) or 0
    return original(descriptor, command, *args)


@_replaces(fcntl, "ioctl")
def _ioctl(original, descriptor, request, *args):
    """tty(4): TIOCOUTQ is for terminals, so it does not give the send queue of a socket."""
    if request == _TIOCOUTQ and not os.isatty(descriptor):
        raise _error(errno.ENOTSUP)
    return original(descriptor, request, *args)


class _Mapping(mmap.mmap):
    def madvise(self, option, *args):
        """madvise(2) has no MADV_WIPEONFORK."""
        if option == _MADV_WIPEONFORK:
            raise _error(errno.EINVAL)
        super().madvise(option, *args)


mmap.mmap = _Mapping


def _hide_proc(event, args):
    """There is no /proc."""
    if event in ("open", "os.listdir", "os.scandir") and f"{args[0]}/".startswith("/proc/"):
        raise _error(errno.ENOENT, str(args[0]))


sys.addaudithook(_hide_proc)

# ---- processes ----


def _states_in_group(group):
    """Return the state letters of a group's processes. launchd reaps orphans, so omit those."""
    states = []
    for pid in filter(str.isdecimal, os.listdir("//proc")):  # two slashes pass `_hide_proc`
        with suppress(OSError, ValueError), open(f"//proc/{pid}/stat", "rb") as file:
            state, parent, found, *_ = file.read().rpartition(b")")[2].split()
            if int(found) == group and (state, parent) != (b"Z", b"1"):
                states.append(state)
    return states


@_replaces(os, "killpg")
def _killpg(original, group, number):
    """kill(2), kern/kern_sig.c: EPERM for a group that has only zombies."""
    states = _states_in_group(group or os.getpgrp())
    if all(state == b"Z" for state in states):
        raise _error(errno.EPERM if states else errno.ESRCH)
    original(group, number)


@_replaces(resource, "getrlimit")
def _getrlimit(original, kind):
    """getrlimit(2): the hard limit on open files can be infinite, although OPEN_MAX applies."""
    soft, hard = original(kind)
    if kind == resource.RLIMIT_NOFILE and hard > _OPEN_MAX:
        return soft, sys.maxsize  # Apple's RLIM_INFINITY
    return soft, hard


@_replaces(resource, "setrlimit")
def _setrlimit(original, kind, limits):
    """getrlimit(2): the soft limit on open files cannot be infinite."""
    soft, hard = limits
    if kind == resource.RLIMIT_NOFILE and hard == sys.maxsize:
        if soft == sys.maxsize:
            raise ValueError("current limit exceeds maximum limit")  # Python's words for EINVAL
        hard = _linux_getrlimit(kind)[1]
    original(kind, (soft, hard))


@_replaces(subprocess.Popen, "__init__")
def _keep_the_model(original, *args, env=None, **kwargs):
    """Put a child under the model too, even if it gets an environment of its own."""
    variables = os.environ if env is None else env
    paths = [each for each in str(variables.get("PYTHONPATH", "")).split(os.pathsep) if each]
    if _FOLDER not in paths:
        env = {**variables, "PYTHONPATH": os.pathsep.join([*paths, _FOLDER])}
    original(*args, env=env, **kwargs)
