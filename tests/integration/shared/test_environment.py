"""Test the environment variables that configure `raft.shared:make_node`."""

import os
import socket
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

import pytest

from examples.ports import free_address
from raft.cli.certificates import Authority
from raft.client import RaftClient
from raft.errors import InvalidConfigError, TransportError
from raft.hosting.node_start import start_node
from raft.ipc.discovery import find_address
from raft.messages import RequestPreVoteRequest, RPCHeader
from raft.service.environment import check_service_variables, read_server
from raft.service.http_port import HTTPPort
from raft.shared import make_node
from raft.testing.cluster import wait_for
from raft.transport import MutualTLS, TCPTransport, TLSTransport

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds


def who_answers(transport: TCPTransport | TLSTransport, address: str) -> str:
    """Call the server n2 as n1 would, and close the transport."""
    with closing(transport):
        transport.identify("n1", lambda: None)
        request = RequestPreVoteRequest(RPCHeader("n1", transport.local_addr()), 0, 0, 0)
        return transport.request_pre_vote("n2", address, request, WAIT_TIMEOUT).header.id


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

    with pytest.raises(InvalidConfigError, match="MEMBERS lists n2 twice, at "):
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


def test_a_folder_with_certificates_and_its_list_count(
    tmp_path: Path, n2: dict[str, str], address: str
) -> None:
    authority = Authority.create(tmp_path / "ca", "test", 30)
    theirs, ours = authority.issue("n1", 30), authority.issue("n2", 30)
    files = [theirs / name for name in ("server.crt", "server.key", "authority.crt")]
    contexts = MutualTLS.from_files(*files)
    (ours / "revoked.crl").symlink_to(authority.revoke([], 30))

    with make_node(n2 | {"RAFT_TLS": str(ours)}) as node:
        assert who_answers(TLSTransport("127.0.0.1:0", ssl_context=contexts), address) == "n2"
        authority.revoke(["n1"], 30)
        node.reload_certificates()
        with pytest.raises(TransportError):
            who_answers(TLSTransport("127.0.0.1:0", ssl_context=contexts), address)


def test_a_server_listens_elsewhere_than_it_is_dialed(n2: dict[str, str], address: str) -> None:
    """As in a container with a published port."""
    inside = free_address()

    with make_node(n2 | {"RAFT_LISTEN": inside}) as node:
        assert who_answers(TCPTransport("127.0.0.1:0"), inside) == "n2"
        assert node._core.header.address == address


def test_metrics_are_served(n2: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    servers, at = [], free_address()
    monkeypatch.setattr(
        "raft.service.environment.HTTPPort", lambda *a: servers.append(HTTPPort(*a))
    )

    def scrape() -> bytes:
        with closing(HTTPConnection(at, timeout=WAIT_TIMEOUT)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read()

    with make_node(n2 | {"RAFT_METRICS": at}), closing(servers[0]):
        assert wait_for(lambda: b'node_id="n2"' in scrape())


def test_a_node_does_not_run_without_the_metrics_that_were_wanted(n2: dict[str, str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        at = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(InvalidConfigError, match="RAFT_METRICS: cannot listen at"):
            make_node(n2 | {"RAFT_METRICS": at})

    with make_node(n2) as node:  # folder and address are free again
        assert node.stats()["server_id"] == "n2"


@pytest.mark.parametrize(
    ("variables", "told"),
    [
        ({"RAFT_TLS": "tls", "SECRET_FILE": "secret"}, "are both set"),
        ({"RAFT_TLS": "nowhere"}, "is missing server.crt, server.key, authority.crt"),
        ({"RAFT_LISTEN": "7000"}, "RAFT_LISTEN must be HOST:PORT"),
        ({"RAFT_METRICS": ":9100"}, "RAFT_METRICS must be HOST:PORT"),
        ({"RAFT_LISTEN": "127.0.0.1 :7000"}, "RAFT_LISTEN must be HOST:PORT"),
        ({"RAFT_LISTEN": "a..b:7000"}, "RAFT_LISTEN must be HOST:PORT"),
        ({"SECRET_FILE": "nowhere"}, "SECRET_FILE: cannot read 'nowhere'"),
        ({"SECRET_FILE": "."}, "SECRET_FILE: cannot read '.'"),
        ({"SECRET_FILE": os.devnull}, "SECRET_FILE is '/dev/null': a secret must be at least"),
        ({"MEMBERS": "n2=127.0.0.1:2 n1=127.0.0.1:1"}, "MEMBERS .* Separate the servers"),
        ({"MEMBERS": "n2=127.0.0.1:2;n1=127.0.0.1:1"}, "MEMBERS .* Separate the servers"),
        ({"MEMBERS": "n2=127.0.0.1:2\nn1=127.0.0.1:1"}, "MEMBERS .* Separate the servers"),
        ({"MEMBERS": "n1=127.0.0.1,n2=127.0.0.1:2"}, "MEMBERS has n1 at '127.0.0.1'"),
        ({"MEMBERS": "=127.0.0.1:1,n2=127.0.0.1:2"}, "a name in MEMBERS is empty"),
        ({"MEMBERS": '"n1=127.0.0.1:1,n2=127.0.0.1:2'}, "a name in MEMBERS has a stray quote"),
        ({"HOST": ""}, "HOST is ''"),
        ({"FOLDER": "~no such user/n2"}, "FOLDER is .* home directory is unknown"),
        ({"FOLDER": "data  # on the SSD"}, "FOLDER .* comment on a line of its own"),
        ({"FOLDER": ""}, "data/n2 has no data.* Set FOLDER to an absolute path"),
        ({"FOLDER": "state"}, "state has no data.* Set FOLDER to an absolute path"),
        ({"FOLDER": "$HOME/raft"}, "FOLDER .* Write the whole path"),
        ({"FOLDER": "data/${HOST}"}, "FOLDER .* Write the whole path"),
        ({"FOLDER": "%S/shop"}, "FOLDER .* Write the whole path"),
        ({"FOLDER": "$(pwd)/data"}, "FOLDER .* Write the whole path"),
        ({"FOLDER": "`pwd`/data"}, "FOLDER .* Write the whole path"),
        ({"FOLDER": '"data'}, "FOLDER has a stray quote"),
        ({"FOLDER": "da\udcffta"}, "FOLDER has characters that cannot be printed"),
        ({"FOLDER": f"{os.devnull}/n2"}, "FOLDER is .* is not a directory"),
    ],
)
@pytest.mark.usefixtures("in_tmp_path")
def test_a_variable_that_cannot_be_used_is_named(
    tmp_path: Path, n2: dict[str, str], variables: dict[str, str], told: str
) -> None:
    with pytest.raises(InvalidConfigError, match=told):
        make_node(n2 | variables)

    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def deployed(folder: str | Path) -> None:
    """Create the data directory of a node that has been started before."""
    Path(folder).mkdir(parents=True)
    (Path(folder) / "raft.db").touch()


@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize("form", ['"{}"', "'{}'", " {} ", "{}\r", '" {} "\r\n'])
def test_every_variable_is_read_as_a_shell_would(n2, address, tmp_path, monkeypatch, form):
    Path("secret").write_bytes(secret := b"s" * 32)
    given = n2 | {"SECRET_FILE": "secret", "RAFT_LISTEN": address, "RAFT_TLS": ""}
    typed = {name: form.format(value) for name, value in given.items()}
    monkeypatch.setenv("RAFT_SOCKET", form.format("unix:///run/a.sock"))

    with make_node(typed):
        assert who_answers(TCPTransport("127.0.0.1:0", secret=secret), address) == "n2"

    assert read_server(typed).members == {"n1": "127.0.0.1:1", "n2": address}
    assert sorted(each.name for each in tmp_path.iterdir()) == ["n2", "secret"]
    assert find_address() == "unix:///run/a.sock"


def test_a_client_names_a_malformed_variable(monkeypatch):
    monkeypatch.setenv("RAFT_SOCKET", "unix:run/a.sock")

    with pytest.raises(InvalidConfigError, match=r"^RAFT_SOCKET: "):
        RaftClient(find_address())


@pytest.mark.usefixtures("in_tmp_path")
def test_data_in_a_directory_with_quotes_stays_in_use(n2, caplog):
    deployed(quoted := f'"{n2["FOLDER"]}"')

    assert read_server(n2 | {"FOLDER": quoted}).folder == quoted
    assert "FOLDER is in quotes" in caplog.text


@pytest.mark.usefixtures("in_tmp_path")
def test_a_server_with_quotes_in_its_id_keeps_that_id():
    deployed('data/"n1"')

    found = read_server({"HOST": """'"n1"'""", "MEMBERS": '"n1"=127.0.0.1:1'})

    assert found == ('"n1"', {'"n1"': "127.0.0.1:1"}, 'data/"n1"')


@pytest.mark.parametrize("secret", [b" " * 40, b"\r\n" * 20, b"short" + b" " * 40])
def test_a_blank_secret_starts_no_node(tmp_path, n2, secret):
    (tmp_path / "secret").write_bytes(secret)
    blank = n2 | {"SECRET_FILE": f"{tmp_path}/secret"}
    with pytest.raises(InvalidConfigError, match=r"SECRET_FILE is .* the secret is blank"):
        make_node(blank)


def test_an_empty_variable_is_no_secret_outside_loopback(n2, address):
    everywhere = address.replace("127.0.0.1", "0.0.0.0")

    with pytest.raises(InvalidConfigError, match="this node has no secret"):
        make_node(n2 | {"RAFT_LISTEN": everywhere, "SECRET_FILE": ""})


def test_a_blank_secret_starts_no_node_that_has_data(tmp_path, n2, address):
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    alone = n2 | {"MEMBERS": f"n2={address}", "SECRET_FILE": str(secret)}
    with make_node(alone) as node:
        node.wait_for_leader(WAIT_TIMEOUT)
    secret.write_text(" " * 40 + "\n")

    with pytest.raises(InvalidConfigError, match=r"SECRET_FILE is .* the secret is blank"):
        make_node(alone)


@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize("name", ["FOLDER", "RAFT_METRICS"])
def test_a_development_node_refuses_a_variable(monkeypatch, name):
    monkeypatch.setattr("logging.Logger.setLevel", lambda *_: None)
    monkeypatch.setenv(name, "127.0.0.1:1")
    with pytest.raises(InvalidConfigError, match=f"{name} has no effect without MEMBERS"):
        start_node("")
    assert os.listdir() == []


def test_a_variable_that_nothing_reads_is_named(caplog):
    check_service_variables({"RAFT_AUTHORIZE": "web"})

    assert "RAFT_AUTHORIZE has no effect" in caplog.text


def test_django_warns_if_the_setting_and_the_variable_differ(monkeypatch):
    apps = pytest.importorskip("raft.contrib.django.apps")
    monkeypatch.setitem(vars(apps), "settings", SimpleNamespace(RAFT_SOCKET="unix:///run/a.sock"))
    monkeypatch.setenv("RAFT_SOCKET", '"unix:///run/a.sock"')
    assert apps.check_settings() == []

    monkeypatch.setenv("RAFT_SOCKET", "unix:///run/b.sock")

    assert [each.id for each in apps.check_settings()] == ["raft.W004"]


@pytest.mark.parametrize("name", ["$HOME", "c#", "a # b"])
def test_an_existing_folder_may_look_like_a_variable_or_a_comment(tmp_path, n2, name):
    (folder := tmp_path / name).mkdir()
    variables = n2 | {"FOLDER": str(folder), "RAFT_SOCKET": f"unix://{folder}/raft.sock"}

    assert read_server(variables).folder == str(folder)


@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize(("value", "folder"), [("", "data/n2"), ("state", "state")])
def test_existing_data_opens_at_a_relative_path(n2, value, folder):
    make_node(n2 | {"FOLDER": os.path.abspath(folder)}).shutdown().result(WAIT_TIMEOUT)

    with make_node(n2 | {"FOLDER": value}) as node:
        assert Path(node.stats()["folder"]).samefile(folder)


@pytest.mark.parametrize("form", ["{}# in /etc", "{}  # a note", "'{}'  # a note"])
@pytest.mark.parametrize(
    "name", ["HOST", "MEMBERS", "FOLDER", "SECRET_FILE", "RAFT_SOCKET", "RAFT_AUTHORIZE"]
)
def test_a_comment_after_a_value_is_named(tmp_path, n2, name, form):
    """These are the forms in which systemd and Docker pass a quoted or unquoted value on."""
    value = form.format(n2.get(name, tmp_path / "file"))

    with pytest.raises(InvalidConfigError, match=f"^{name} is .* comment on a line of its own"):
        read_server(n2 | {name: value})


def test_a_comment_after_the_socket_stops_any_node(tmp_path):
    with pytest.raises(InvalidConfigError, match=r"^RAFT_SOCKET is .* comment"):
        check_service_variables({"RAFT_SOCKET": f"{tmp_path}/raft.sock#for workers"})


def test_a_name_may_contain_a_number_sign(tmp_path):
    variables = {"HOST": "n#1", "MEMBERS": "n#1=127.0.0.1:1", "FOLDER": str(tmp_path)}

    assert read_server(variables).name == "n#1"
