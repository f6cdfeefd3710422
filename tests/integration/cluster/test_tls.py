"""Test live clusters over TLS: replication, certificate rotation, and rejecting untrusted peers."""

from collections.abc import Collection, Iterator
from pathlib import Path

import pytest
from cryptography.x509 import DNSName

from raft import Configuration, InvalidConfigError, Raft, RaftState, Server
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import fast_config, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import MutualTLS, TLSTransport
from raft.transport.network import NetworkTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.unit.transport.certificates import Authority

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class Trio:
    """Three voters; `n3` has whatever certificate a test gives it."""

    def __init__(
        self,
        authority: Authority,
        contexts_of_n3: MutualTLS,
        authorize: Collection[str] | None = ("n1", "n2", "n3", "n4"),
    ) -> None:
        contexts = {i: authority.contexts(i) for i in ("n1", "n2")} | {"n3": contexts_of_n3}
        self.transports = {
            i: TLSTransport(
                "127.0.0.1:0", ssl_context=contexts[i], timeout=2.0, authorize=authorize
            )
            for i in contexts
        }
        self.fsms = {i: RecordingFSM() for i in contexts}
        self.nodes: dict[str, Raft] = {}
        for i, transport in self.transports.items():
            store = InmemStore()
            self.nodes[i] = Raft(
                fast_config(i), self.fsms[i], store, store, InmemSnapshotStore(), transport
            )
        servers = [Server(i, transport.local_addr()) for i, transport in self.transports.items()]
        self.nodes["n1"].bootstrap_cluster(Configuration(servers)).result(WAIT_TIMEOUT)

    def leader(self) -> Raft:
        """Wait until one of them leads, and return it."""
        found: Raft = wait_for(
            lambda: next((n for n in self.nodes.values() if n.state() is RaftState.LEADER), None),
            what="a leader",
        )
        return found

    def apply(self, command: bytes) -> None:
        """Apply a command on whoever leads."""
        self.leader().apply(command).result(WAIT_TIMEOUT)

    def wait_until_applied(self, *ids: str, commands: list[bytes]) -> None:
        """Wait until so many nodes have applied just these commands."""
        for i in ids:
            wait_for(lambda i=i: self.fsms[i].commands() == commands, what=f"commands at {i}")


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def trios() -> Iterator[list[Trio]]:
    made: list[Trio] = []
    yield made
    for trio in made:
        for node in trio.nodes.values():
            node.shutdown().result(WAIT_TIMEOUT)


def test_a_cluster_takes_new_certificates_while_it_runs(
    authority: Authority, trios: list[Trio]
) -> None:
    trios.append(trio := Trio(authority, authority.contexts("n3")))
    trio.apply(b"before")

    for i, transport in trio.transports.items():
        transport.reload(authority.contexts(i))
        transport.close_streams()
    trio.apply(b"after")

    trio.wait_until_applied("n1", "n2", "n3", commands=[b"before", b"after"])


def test_files_that_cannot_be_used_are_a_trouble_until_others_can(
    authority: Authority, trios: list[Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """At its next start, perhaps months later, the server would not come up."""
    trios.append(trio := Trio(authority, authority.contexts("n3")))
    node, transport = trio.nodes["n3"], trio.transports["n3"]

    def refuse() -> None:
        raise InvalidConfigError("the certificate is of the future")

    monkeypatch.setattr(transport, "reload_files", refuse, raising=False)
    with pytest.raises(InvalidConfigError):
        node.reload_certificates()
    assert any("would not start again" in s and "of the future" in s for s in node.explain())

    monkeypatch.setattr(transport, "reload_files", lambda: None)
    node.reload_certificates()
    assert not any("would not start again" in s for s in node.explain())


def test_a_server_that_cannot_prove_its_id_gets_nothing(
    authority: Authority, trios: list[Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    # An attacker does not look at its own certificate.
    monkeypatch.setattr(TLSTransport, "identify", NetworkTransport.identify)
    trios.append(trio := Trio(authority, authority.contexts("n4")))

    trio.apply(b"secret")

    trio.wait_until_applied("n1", "n2", commands=[b"secret"])
    said = wait_for(lambda: trio.leader().explain(), what="a word about n3")
    assert said[0].startswith("n3 ")
    assert said[0].endswith("Install a certificate issued for that server's id.")
    assert trio.fsms["n3"].commands() == []
    assert trio.nodes["n3"].last_index() == 0


def test_new_servers_join_without_a_list_of_members(
    authority: Authority, trios: list[Trio]
) -> None:
    trios.append(trio := Trio(authority, authority.contexts("n3"), authorize=None))

    trio.apply(b"first")

    trio.wait_until_applied("n1", "n2", "n3", commands=[b"first"])


def test_a_certificate_that_names_a_server_as_a_host_is_told_to_be_issued_again(
    authority: Authority, trios: list[Trio]
) -> None:
    host = authority.contexts(names=[DNSName("n3")])
    trios.append(trio := Trio(authority, host))

    trio.apply(b"first")

    trio.wait_until_applied("n1", "n2", "n3", commands=[b"first"])
    said = {i: [s for s in node.explain() if "DNS" in s] for i, node in trio.nodes.items()}
    assert said["n1"] == said["n2"] == []
    assert "Reissue it with URI:raft:server:n3" in said["n3"][0]

    trio.transports["n3"].reload(authority.contexts("n3"))
    assert not [s for s in trio.nodes["n3"].explain() if "DNS" in s]
