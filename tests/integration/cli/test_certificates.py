"""Test the built-in certificate authority: issuing and revoking server certificates."""

import json
import os
import ssl
import subprocess
import sys
from contextlib import closing

import pytest
from cryptography import x509
from freezegun import freeze_time

from raft.cli.main import main as raft
from raft.errors import InvalidConfigError, TransportError
from raft.testing.transport_contract import raised_by
from raft.transport import MutualTLS, TLSTransport
from tests.unit.transport.tools import REQUEST, RESPONSE, WAIT_TIMEOUT

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path):
    """An authority with certificates for the servers `a` and `b`."""
    folder = tmp_path / "authority"
    assert raft(["certificates", "create", str(folder)]) == 0
    assert raft(["certificates", "issue", str(folder), "a", "b"]) == 0
    return folder


def contexts(folder, server_id, revoked=None):
    files = folder / "servers" / server_id
    names = ("server.crt", "server.key", "authority.crt")
    return MutualTLS.from_files(*(files / name for name in names), revoked=revoked)


def ask(folder, revoked=None):
    """Have `a` ask `b` something."""
    with (
        closing(TLSTransport("127.0.0.1:0", ssl_context=contexts(folder, "a"))) as a,
        closing(TLSTransport("127.0.0.1:0", ssl_context=contexts(folder, "b", revoked))) as b,
    ):
        a.identify("a", lambda: "cluster")
        b.identify("b", lambda: "cluster")
        b.deliver_to(lambda rpc: rpc.respond(RESPONSE))
        return a.append_entries("b", b.local_addr(), REQUEST, WAIT_TIMEOUT)


def test_servers_with_its_certificates_talk(folder):
    assert ask(folder) == RESPONSE


def test_it_is_a_command_of_raft_with_answers_for_scripts(tmp_path, capsys):
    folder = tmp_path / "authority"

    def run(action, *rest):
        assert raft(["certificates", action, str(folder), *rest, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    assert raft(["certificates", "--quiet", "create", str(folder)]) == 0
    assert run("issue", "a", "b", "c")["folders"]["a"] == str(folder / "servers/a")
    assert ask(folder, run("revoke", "c")["file"]) == RESPONSE
    found = {each["id"]: each["revoked"] for each in run("list")["certificates"]}
    assert found == {"a": False, "b": False, "c": True}
    assert raft(["certificates", "issue", str(folder), ""]) == 1
    assert capsys.readouterr().err.startswith("raft: server id is empty")


def test_everything_it_makes_is_its_owners_alone(folder):
    modes = {path.name: path.stat().st_mode & 0o777 for path in folder.rglob("*")}

    assert {mode for name, mode in modes.items() if "." in name} == {0o600}
    assert {mode for name, mode in modes.items() if "." not in name} == {0o700}


def test_a_renewal_keeps_the_key_so_that_files_can_be_replaced_one_by_one(folder):
    files = folder / "servers" / "a"
    key, certificate = (files / "server.key").read_bytes(), (files / "server.crt").read_bytes()

    assert raft(["certificates", "issue", str(folder), "a", "--days", "30"]) == 0

    assert (files / "server.key").read_bytes() == key
    assert (files / "server.crt").read_bytes() != certificate
    assert ask(folder) == RESPONSE


def test_the_list_counts_down_the_days_of_a_certificate(folder, capsys):
    with freeze_time() as clock:
        assert raft(["certificates", "issue", str(folder), "c", "--days", "30"]) == 0
        clock.tick(20.5 * 86400)
        capsys.readouterr()
        assert raft(["certificates", "list", str(folder)]) == 0

    assert " 9 days left" in capsys.readouterr().out


def test_issue_and_list_say_when_the_authority_ends_first(tmp_path, capsys):
    folder = str(tmp_path / "authority")
    assert raft(["certificates", "create", folder, "--days", "20"]) == 0

    assert raft(["certificates", "issue", folder, "a", "--days", "5"]) == 0
    assert "ends first" not in capsys.readouterr().out
    assert raft(["certificates", "issue", folder, "b"]) == 0
    assert "the certificate authority ends first, on 20" in capsys.readouterr().out

    assert raft(["certificates", "list", folder]) == 0
    states = [line.split("  ")[2] for line in sorted(capsys.readouterr().out.splitlines())]
    assert states == ["5 days left", "20 days left (the certificate authority ends first)"]


@pytest.mark.parametrize("days", ["30", "7300"])
def test_the_revocation_list_lasts_as_long_as_the_authority(tmp_path, days):
    assert raft(["certificates", "create", f"{tmp_path}/ca", "--days", days]) == 0
    assert raft(["certificates", "revoke", f"{tmp_path}/ca"]) == 0

    authority = x509.load_pem_x509_certificate((tmp_path / "ca/authority.crt").read_bytes())
    revoked = x509.load_pem_x509_crl((tmp_path / "ca/revoked.crl").read_bytes())
    assert revoked.next_update_utc == authority.not_valid_after_utc


def test_a_revoked_server_is_refused_until_it_gets_a_new_key(folder, capsys):
    revoked = folder / "revoked.crl"
    assert (
        raft(["certificates", "issue", str(folder), "a"]) == 0
    )  # the certificate of before counts, too
    lost = (folder / "servers" / "a" / "server.key").read_bytes()

    assert raft(["certificates", "revoke", str(folder), "a"]) == 0
    (folder / "servers" / "a" / "server.key").write_bytes(lost)  # whoever has stolen it
    assert isinstance(raised_by(lambda: ask(folder, revoked)), TransportError)

    (folder / "servers" / "a" / "server.key").unlink()
    assert raft(["certificates", "issue", str(folder), "a"]) == 0
    assert ask(folder, revoked) == RESPONSE
    capsys.readouterr()
    assert raft(["certificates", "list", str(folder)]) == 0
    assert sorted(
        line.split()[0] + line.split()[-1] for line in capsys.readouterr().out.split("\n") if line
    ) == ["aleft", "arevoked", "arevoked", "bleft"]


def test_one_authority_takes_the_place_of_another(folder, tmp_path):
    """While it does, all servers know both, with what both have revoked."""
    new = tmp_path / "new"
    assert raft(["certificates", "create", str(new)]) == 0
    assert raft(["certificates", "issue", str(new), "a", "b"]) == 0
    assert (
        raft(["certificates", "revoke", str(folder)])
        == raft(["certificates", "revoke", str(new)])
        == 0
    )
    for name in ("authority.crt", "revoked.crl"):
        (tmp_path / name).write_bytes((folder / name).read_bytes() + (new / name).read_bytes())

    for signer in (folder, new):
        files = signer / "servers" / "a"
        MutualTLS.from_files(
            files / "server.crt",
            files / "server.key",
            tmp_path / "authority.crt",
            revoked=tmp_path / "revoked.crl",
        )
    with pytest.raises(InvalidConfigError, match="concatenate the lists of both"):
        MutualTLS.from_files(
            files / "server.crt",
            files / "server.key",
            tmp_path / "authority.crt",
            revoked=folder / "revoked.crl",
        )


def test_a_strict_context_accepts_them(folder):
    made = contexts(folder, "a")
    for context in (made.server, made.client):
        context.verify_flags |= ssl.VERIFY_X509_STRICT

    assert made.own_certificate()


def test_any_id_can_have_a_certificate(folder):
    """A long one, and one that could not be the name of a folder."""
    for server_id in ("10.0.0.1:7000", "rack 3/ü", "x" * 200, ".", ".."):
        assert raft(["certificates", "issue", str(folder), server_id]) == 0
    assert sorted(path.name for path in folder.glob("*")) == [
        *("authority.crt", "authority.key", "issued", "servers")
    ]

    assert contexts(folder, "rack%203%2F%C3%BC").own_certificate()


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["create", "{folder}"], "already contains a certificate authority"),
        (["issue", "{folder}/no", "n1"], "run `create` first"),
        (["revoke", "{folder}", "n9"], "no certificate was issued for n9"),
        (["issue", "{folder}", "a\nb"], "cannot be printed"),
    ],
)
def test_an_invalid_command_is_reported_and_changes_no_file(folder, capsys, arguments, told):
    before = {path: path.read_bytes() for path in folder.rglob("*.*")}

    assert raft(["certificates", *(each.format(folder=folder) for each in arguments)]) == 1

    assert told in capsys.readouterr().err
    assert {path: path.read_bytes() for path in folder.rglob("*.*")} == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
@pytest.mark.parametrize("name", ["authority.key", "authority.crt"])
def test_another_user_s_authority_signs_nothing(folder, capsys, name):
    os.chown(folder / name, 12345, -1)

    assert raft(["certificates", "issue", str(folder), "n9"]) == 1
    assert "belongs to user 12345" in capsys.readouterr().err
    assert not (folder / "servers" / "n9").exists()


def test_the_program_runs_and_says_what_it_lacks(tmp_path):
    (tmp_path / "cryptography.py").write_text("raise ImportError")
    command = [sys.executable, "-m", "raft", "certificates", "create", str(tmp_path / "ca")]

    with_it = subprocess.run(command, capture_output=True, check=False)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    without = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)

    assert (with_it.returncode, (tmp_path / "ca/authority.key").exists()) == (0, True)
    assert without.returncode == 1
    assert "pip install 'raft-threads[tls]'" in without.stderr
