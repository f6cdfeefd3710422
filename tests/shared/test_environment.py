"""The environment variables of `raft.shared:make_node`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from examples.kv.tour import free_address
from raft.errors import InvalidConfigError, TransportError
from raft.messages import RequestPreVoteRequest, RPCHeader
from raft.shared import make_node
from raft.transport import TCPTransport

ANSWER = 20.0  # seconds


def who_answers(transport: TCPTransport, address: str) -> str:
    """Call the server n2 as n1 would, and close the transport."""
    with closing(transport):
        transport.identify("n1", lambda: None)
        request = RequestPreVoteRequest(RPCHeader("n1", transport.local_addr()), 0, 0, 0)
        return transport.request_pre_vote("n2", address, request, ANSWER).header.id


@pytest.fixture
def address() -> str:
    return free_address()


@pytest.fixture
def n2(tmp_path: Path, address: str) -> dict[str, str]:
    """The variables of a server that waits for n1."""
    return {"HOST": "n2", "MEMBERS": f"n1=127.0.0.1:1,n2={address}", "FOLDER": f"{tmp_path}/n2"}


@pytest.mark.parametrize("last", ["n2=127.0.0.1:7003", " n2 = 127.0.0.1:7002"])
def test_a_name_twice_in_members_is_refused(tmp_path: Path, last: str) -> None:
    """It was meant to be n3. A cluster of two would form, which survives no failure."""
    members = f"n1=127.0.0.1:7001,n2=127.0.0.1:7002,{last}"

    with pytest.raises(InvalidConfigError, match="MEMBERS has n2 twice, at "):
        make_node({"HOST": "n1", "MEMBERS": members, "FOLDER": f"{tmp_path}/n1"})

    assert list(tmp_path.iterdir()) == []


def test_two_secrets_count_while_one_replaces_the_other(
    tmp_path: Path, n2: dict[str, str], address: str
) -> None:
    secrets = {name: name.encode() * 16 + b"\n" for name in ("old", "new", "other")}
    for name, secret in secrets.items():
        (tmp_path / name).write_bytes(secret)

    with make_node(n2 | {"SECRET_FILE": f"{tmp_path}/old, {tmp_path}/new"}):
        for name in ("old", "new"):
            assert who_answers(TCPTransport("127.0.0.1:0", secret=secrets[name]), address) == "n2"
        with pytest.raises(TransportError, match="uses another secret"):
            who_answers(TCPTransport("127.0.0.1:0", secret=secrets["other"]), address)


def test_one_file_is_one_secret_whatever_its_name_and_its_lines(
    tmp_path: Path, n2: dict[str, str], address: str
) -> None:
    secret = b"a" * 64 + b"\n" + b"b" * 24 + b"\n"  # as `openssl rand -base64 64` writes it
    (tmp_path / "shop,2026").write_bytes(secret)

    with make_node(n2 | {"SECRET_FILE": f"{tmp_path}/shop,2026"}):
        assert who_answers(TCPTransport("127.0.0.1:0", secret=secret), address) == "n2"


def test_a_list_of_no_secrets_does_not_start_an_open_server(n2: dict[str, str]) -> None:
    with pytest.raises(InvalidConfigError, match="secret is empty"):
        make_node(n2 | {"SECRET_FILE": ","})
