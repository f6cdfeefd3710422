"""A client names an argument of the wrong type."""

from datetime import timedelta
from uuid import UUID

import pytest

from raft import ExactlyOnce, RaftClient
from raft.contrib.django import call_on_commit
from raft.contrib.testing import FreshNode
from raft.testing.fsm import RecordingFSM

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

ID = UUID(int=1)


@pytest.fixture
def client():
    with FreshNode() as fresh, fresh.serving(), RaftClient() as client:
        fresh.start(ExactlyOnce(RecordingFSM()))
        yield client


@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("operation_id", lambda client: client.call(b"", operation_id=ID)),
        ("extensions", lambda client: client.call(b"", extensions=object())),
        ("timeout", lambda client: client.call(b"", "order-1")),
        ("timeout", lambda client: client.apply(b"", timedelta(1))),
        ("timeout", lambda client: client.time_write("1")),
        ("question", lambda client: client.query({"id": ID})),
        ("question", lambda client: client.query("text")),
        ("question", lambda client: client.query(None)),
        ("server_id", lambda client: client.remove_server(ID)),
        ("server_id", lambda client: client.leadership_transfer(ID)),
        ("address", lambda client: client.add_voter("n2", ("localhost", 1))),
        ("prev_index", lambda client: client.demote_voter("n2", ID)),
        ("command", lambda _: call_on_commit("text")),
        ("operation_id", lambda _: call_on_commit(b"", operation_id=ID)),
        ("settings", lambda client: client.reload_config({})),
    ],
)
def test_the_error_names_the_argument(client, name, use):
    with pytest.raises(TypeError, match=name):
        use(client)
