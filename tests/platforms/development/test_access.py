"""Only the node's user can connect to it."""

import ctypes
import re
import socket
import stat
from contextlib import suppress
from pathlib import Path

import pytest

from raft import RaftClient, RaftError
from raft.ipc.protocol import GREETING
from tests.platforms.development.project import IS_WINDOWS, TIMEOUT, Project

pytestmark = pytest.mark.slow

_OWNER_AND_ACL = 0x1 | 0x4  # OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION


def _security_of(path: Path) -> str:
    """Return a file's owner and access control list, in the notation SDDL."""
    api, size, text = ctypes.windll.advapi32, ctypes.c_ulong(), ctypes.c_wchar_p()
    found = ctypes.create_string_buffer(4096)
    assert api.GetFileSecurityW(str(path), _OWNER_AND_ACL, found, len(found), ctypes.byref(size))
    assert api.ConvertSecurityDescriptorToStringSecurityDescriptorW(
        found, 1, _OWNER_AND_ACL, ctypes.byref(text), None
    )
    return text.value


def assert_private(path: Path) -> None:
    if not IS_WINDOWS:
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0
        return
    security = _security_of(path)
    allowed = set(re.findall(r"\(A;[^)]*;([^;)]+)\)", security))
    owner = re.match("O:(.*?)D:", security)[1]
    # Wine always adds SY, the system itself. OW stands for the owner.
    assert allowed, security
    assert allowed <= {owner, "OW", "SY"}, security


def test_the_socket_file_is_private_in_a_folder_that_others_can_read(project: Project) -> None:
    project.socket.parent.mkdir(0o755)
    project.serve()
    assert_private(project.socket)


@pytest.mark.skipif(not IS_WINDOWS, reason="elsewhere, the socket file's mode keeps others out")
def test_a_local_client_must_prove_the_secret(project: Project) -> None:
    project.serve("journal:Journal")
    port, secret = project.socket.read_bytes().split()[-2:]
    with socket.create_connection(("127.0.0.1", int(port)), TIMEOUT) as plain:
        plain.sendall(GREETING * 16)
        received = b""
        with suppress(ConnectionError):
            while piece := plain.recv(4096):
                received += piece
    assert GREETING not in received
    assert secret not in received

    forged = project.folder / "forged.sock"
    forged.write_bytes(project.socket.read_bytes().replace(secret, b"0" * len(secret)))
    with RaftClient(forged) as client, pytest.raises(RaftError):
        client.call(b"forged", timeout=2)
    assert project.client().query(b"") == []
