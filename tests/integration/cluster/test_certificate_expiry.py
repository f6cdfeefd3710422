"""Test that the first end in each chain in use is announced, and no other end."""

import threading
import time
from contextlib import ExitStack

import pytest

from examples.ports import free_address
from raft import Configuration, InvalidConfigError, Raft, RaftClient, RaftError, Server
from raft.endpoint import Endpoint
from raft.engine.diagnostics.peers import link_advice
from raft.snapshots import InmemSnapshotStore
from raft.status.expiry import DAY, Expiry, ExpiryLog, Part, expiry_findings
from raft.stores import InmemStore
from raft.testing.cluster import fast_config, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import MutualTLS, TLSTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.unit.transport.certificates import Authority

pytestmark = pytest.mark.real_time


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start(stack, contexts, make_fsm=RecordingFSM):
    store, transport = InmemStore(), TLSTransport("127.0.0.1:0", ssl_context=contexts)
    node = Raft(fast_config("n1"), make_fsm(), store, store, InmemSnapshotStore(), transport)
    stack.enter_context(node)
    node.bootstrap_cluster(Configuration([Server("n1", transport.local_addr())])).result(
        WAIT_TIMEOUT
    )
    wait_for(node.is_ready)
    return node


def connect(stack, node, own, of_client):
    address = f"tcp://{free_address()}"
    stack.enter_context(Endpoint(node, address, tls=own, authorize=["web"]))
    return stack.enter_context(RaftClient(address, tls=of_client, authorize=["n1"]))


def announced(node):
    """Return the first sentence of each finding about an end, and the days of the statistics."""
    found = [text.partition(". ")[0] for text in node.explain() if "expire" in text]
    return found, round(float(node.stats()["certificate_days_left"]))


def concatenate(path, *files):
    path.write_bytes(b"".join(each.read_bytes() for each in files))
    return path


def chain_with_short(part, folder):
    """Return a root, an intermediate CA and the days of a certificate. `part` lasts five days."""
    days = dict.fromkeys(Part, 60) | {part: 5}
    root = Authority(folder, "root", days=days[Part.AUTHORITY])
    upper = Authority(folder, "upper", days=days[Part.INTERMEDIATE], parent=root)
    return root, Authority(folder, "lower", parent=upper), days[Part.CERTIFICATE]


@pytest.mark.parametrize("part", [Part.CERTIFICATE, Part.INTERMEDIATE, Part.AUTHORITY])
def test_the_first_end_in_a_chain_is_named(stack, tmp_path, caplog, part):
    root, issuer, days = chain_with_short(part, tmp_path)

    node = start(stack, issuer.contexts("n1", trust=root, days=days))

    assert announced(node) == ([f"The {part} of this server expires in 5 days"], 5)
    assert sum(text.startswith(f"{part} expires soon") for text in caplog.messages) == 1


def test_custom_contexts_reveal_the_end_of_their_authority(stack, tmp_path):
    made = Authority(tmp_path, days=5).contexts("n1")

    node = start(stack, MutualTLS(made.server, made.client))

    assert announced(node) == (["The certificate authority of this server expires in 5 days"], 5)


@pytest.mark.parametrize("kept", ["nothing", "name", "name and key"])
def test_an_old_authority_counts_only_while_a_chain_needs_it(stack, tmp_path, kept):
    (tmp_path / "new").mkdir()
    old = Authority(tmp_path, "old", days=5)
    name, key = "old" if "name" in kept else "new", old.key if "key" in kept else None
    new = Authority(tmp_path / "new", name, key=key)
    both = concatenate(tmp_path / "both.crt", old.file, new.file)

    of_old, of_new = (start(stack, MutualTLS.from_files(*i.issue("n1"), both)) for i in (old, new))

    assert announced(of_old)[1] == (60 if key else 5)
    assert announced(of_new) == ([], 60)


def test_a_revocation_list_that_ends_with_its_authority_is_not_named(stack, tmp_path):
    authority = Authority(tmp_path, days=5)
    revoked = authority.revoke(authority.issue("x")[0], days=6)
    own = MutualTLS.from_files(*authority.issue("n1"), authority.file, revoked=revoked)
    node = start(stack, own)

    connect(stack, node, own, authority.contexts("web")).stats()

    owners = "this server", "the TCP client web"
    assert announced(node)[0] == [
        f"The certificate authority of {each} expires in 5 days" for each in owners
    ]


def test_an_old_revocation_list_counts_only_while_a_client_needs_it(stack, tmp_path):
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    both = concatenate(tmp_path / "both.crt", old.file, new.file)
    lists = old.revoke(old.issue("x")[0], days=5), new.revoke(new.issue("x")[0], days=30)
    revoked = concatenate(tmp_path / "both.crl", *lists)
    own = MutualTLS.from_files(*new.issue("n1"), both, revoked=revoked)
    node = start(stack, own)
    assert announced(node) == ([], 30)

    connect(stack, node, own, MutualTLS.from_files(*old.issue("web"), both)).stats()

    summary = "The list of revoked certificates of this server expires in 5 days"
    assert announced(node) == ([summary], 5)


@pytest.mark.parametrize("part", [Part.CERTIFICATE, Part.INTERMEDIATE, Part.AUTHORITY])
def test_the_chain_of_a_client_counts_while_it_is_connected(stack, tmp_path, caplog, part):
    root, issuer, days = chain_with_short(part, tmp_path)
    other = Authority(tmp_path)
    both = concatenate(tmp_path / "both.crt", root.file, other.file)
    own = MutualTLS.from_files(*other.issue("n1"), both)
    node = start(stack, own)
    client = connect(stack, node, own, MutualTLS.from_files(*issuer.issue("web", days=days), both))

    client.stats()

    assert announced(node) == ([f"The {part} of the TCP client web expires in 5 days"], 5)
    logged = [text for text in caplog.messages if text.startswith(f"{part} expires soon")]
    assert [text.endswith("client=web") for text in logged] == [False, True]  # by each side
    client.close()
    wait_for(lambda: announced(node) == ([], 60))


def test_a_command_in_flight_survives_the_renewal_of_a_certificate(stack, tmp_path):
    is_applying = threading.Event()

    class WaitingFSM(RecordingFSM):
        def apply(self, log):
            is_applying.set()
            wait_for(lambda: not connection.leads_to(connection.address))  # it was told, or cut
            return super().apply(log)

    authority, address = Authority(tmp_path), f"tcp://{free_address()}"
    node = start(stack, own := authority.contexts("n1"), WaitingFSM)
    endpoint = stack.enter_context(Endpoint(node, address, tls=own, authorize=["web"]))
    client = stack.enter_context(
        RaftClient(address, tls=authority.contexts("web"), authorize=["n1"])
    )
    client.stats()
    connection = client._connection
    future = client.apply(b"a")
    assert is_applying.wait(WAIT_TIMEOUT)

    endpoint.reload(authority.contexts("n1"))

    assert future.exception(WAIT_TIMEOUT) is None


def test_an_expired_authority_is_named_at_the_start(tmp_path):
    authority = Authority(tmp_path, days=-1)

    with pytest.raises(InvalidConfigError, match="certificate authority of this process has exp"):
        MutualTLS.from_files(*authority.issue("n1"), authority.file)


def test_a_refused_client_names_its_expired_intermediate_certificate(stack, tmp_path):
    root = Authority(tmp_path)
    issuer = Authority(tmp_path, "intermediate", days=-1, parent=root)
    node = start(stack, own := root.contexts("n1"))
    client = connect(stack, node, own, issuer.contexts("web", trust=root))

    with pytest.raises(RaftError, match="intermediate certificate of this process has expired"):
        client.call(b"a", 1.0)


@pytest.mark.parametrize("error", ["certificate has expired", "sslv3 alert certificate expired"])
def test_the_advice_for_an_expired_chain_is_not_about_firewalls(error):
    assert "firewall" not in link_advice(error)
    assert "firewall" in link_advice("timed out")


def test_an_end_is_logged_once_a_day_from_two_weeks_ahead(caplog):
    daily, now = ExpiryLog(), time.time()
    end = Expiry(now + 15.25 * DAY, Part.AUTHORITY)

    for hours in range(0, 4 * 24, 12):
        daily.warn([end], now + hours * 3600 * 1.001, "n1:7000")

    assert [text.split("=")[-1] for text in caplog.messages] == ["13.7", "13.2", "12.2"]


def test_an_expiry_is_logged_on_the_day_of_its_last_warning(caplog):
    daily, expiry = ExpiryLog(), Expiry(100 * DAY, Part.CERTIFICATE)

    for seconds in -60, -30, 30, 60:
        daily.warn([expiry], expiry.at + seconds, "n1:7000")

    logged = [text.partition(",")[0] for text in caplog.messages]
    assert logged == ["certificate expires soon", "certificate has expired"]


@pytest.mark.parametrize("seconds", [1, DAY / 2, 1.4 * DAY])
def test_a_finding_gives_the_time_of_a_near_expiry(seconds):
    expiry = Expiry(DAY * 3.5, Part.CERTIFICATE)

    [finding] = expiry_findings([expiry], expiry.at - seconds)

    assert finding.summary == "The certificate of this server expires at 1970-01-04 12:00 UTC."
