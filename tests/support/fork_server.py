"""A process that has imported the library, and forks a copy of itself for each Python program.

`tests/support/forks.py` starts it as a script, and sends it requests on its standard input. It
exits when that socket closes.
"""

import builtins
import gc
import importlib
import importlib.machinery
import io
import linecache
import marshal
import os
import pkgutil
import runpy
import socket
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

_PACKAGES = ("cli", "consensus", "engine", "hosting", "service", "shared", "state")
_MAX_REQUEST_BYTES = 1 << 20
_DECLINED = b"0"


def import_library() -> None:
    for name in _PACKAGES:
        package = importlib.import_module(f"raft.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"raft.{name}."):
            if "certificate" not in module.name:  # those need an optional package
                importlib.import_module(module.name)
    for name in ("raft.client", "raft.folder", "raft.node", "raftsqlite"):
        importlib.import_module(name)


def hides_loaded_module(folder: str) -> bool:
    """Return True if a fresh interpreter might import from `folder` what is already loaded here."""
    if not os.path.isdir(folder) or Path(folder) == Path(sys.modules["raft"].__path__[0]).parent:
        return False
    names = {name.removesuffix(".py") for name in os.listdir(folder)} - {"__main__"}
    return any(name in sys.modules or name == "sitecustomize" for name in names)


def serve() -> dict[str, Any]:
    """Answer each request with a process id. Only the forked process returns, with its request."""
    client = socket.socket(fileno=0)
    while True:
        data, streams, _, _ = socket.recv_fds(client, _MAX_REQUEST_BYTES, 3)
        if not data:
            os._exit(0)
        request = marshal.loads(data)
        folders = [each or request["folder"] for each in request["sys_path"]]
        if any(map(hides_loaded_module, folders)):
            reply = _DECLINED
        elif (reply := fork_orphan(request)) is None:
            client.detach()
            for number, stream in enumerate(streams):
                os.dup2(stream, number)
                os.close(stream)
            return request
        for stream in streams:
            os.close(stream)
        client.send(reply)


def fork_orphan(request: dict[str, Any]) -> bytes | None:
    """Fork twice, so that the client adopts the process. Return its id, or None inside it."""
    in_server, in_orphan = socket.socketpair()
    with in_server, in_orphan:
        if parent := os.fork():
            in_orphan.close()
            pid = in_server.recv(16)
            os.waitpid(parent, 0)
            return pid or _DECLINED
        if os.fork():
            os._exit(0)
        in_server.close()
        os.chdir(request["folder"])
        if request["new_session"]:
            os.setsid()
        if request["group"] >= 0:
            os.setpgid(0, request["group"])
        in_orphan.send(b"%d" % os.getpid())
        in_orphan.recv(1)  # returns after the adoption, so the program never sees another parent
        return None


def open_streams(is_unbuffered: bool) -> None:
    """Replace the standard streams, which remember the kind of file that the server had."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        is_raw = is_unbuffered and number > 0
        binary = open(number, "wb" if number else "rb", 0 if is_raw else -1, closefd=False)  # noqa: SIM115 - a standard stream stays open
        getattr(binary, "raw", binary).name = old.name
        stream = io.TextIOWrapper(
            binary,
            old.encoding,
            old.errors,
            newline="\n",
            line_buffering=not is_raw and (number == 2 or binary.isatty()),
            write_through=is_unbuffered,
        )
        stream.mode = old.mode
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run(request: dict[str, Any]) -> None:
    """Run the program as the interpreter would."""
    os.environ.clear()
    os.environ.update(request["environment"])
    open_streams(request["is_unbuffered"])
    sys.orig_argv, sys.argv = request["command"], request["argv"]
    sys.path[:0] = request["sys_path"]

    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    option, program = request["option"], request["program"]
    if option == "-m":
        runpy._run_module_as_main(program)
    elif option == "-c":
        code = compile(program, "<string>", "exec")
        linecache._register_code(code, program, "<string>")
        exec(code, vars(main))
    else:
        main.__file__ = program
        main.__loader__ = importlib.machinery.SourceFileLoader("__main__", program)
        exec(compile(Path(program).read_bytes(), program, "exec"), vars(main))


if __name__ == "__main__":
    import_library()
    gc.freeze()  # or each process would copy all pages in its first collection
    run(serve())
