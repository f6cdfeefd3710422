"""Test that each mistake in certificate files gives an error that names the problem and file."""

import shutil

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.x509 import load_pem_x509_certificate

from raft.errors import InvalidConfigError
from raft.transport import MutualTLS
from tests.unit.transport.certificates import Authority

DER = serialization.Encoding.DER


@pytest.fixture
def files(tmp_path):
    """The certificate of a server, its key, and its authority, with plain names."""
    authority = Authority(tmp_path)
    paths = (tmp_path / "own.crt", tmp_path / "own.key", tmp_path / "authority.crt")
    for source, path in zip((*authority.issue("a"), authority.file), paths, strict=True):
        shutil.copy(source, path)
    return paths


def key_in(path, encoding=serialization.Encoding.PEM, password=None):
    key = serialization.load_pem_private_key(path.read_bytes(), None)
    lock = serialization.NoEncryption()
    if password:
        lock = serialization.BestAvailableEncryption(password)
    return key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, lock)


def certificate_in_der(certificate, *_):
    certificate.write_bytes(load_pem_x509_certificate(certificate.read_bytes()).public_bytes(DER))


def key_in_der(_, key, __):
    key.write_bytes(key_in(key, DER))


def key_with_a_password(_, key, __):
    key.write_bytes(key_in(key, password=b"abc"))


def swapped(certificate, key, _):
    both = certificate.read_bytes(), key.read_bytes()
    key.write_bytes(both[0])
    certificate.write_bytes(both[1])


def empty(_, key, __):
    key.write_bytes(b"\n")


def authority_first(certificate, _, authority):
    certificate.write_bytes(authority.read_bytes() + certificate.read_bytes())


def no_authority(_, key, authority):
    authority.write_bytes(key.read_bytes())


@pytest.mark.parametrize(
    ("mistake", "told"),
    [
        (certificate_in_der, r"own\.crt is in DER format.*openssl x509 -inform der"),
        (key_in_der, r"own\.key is in DER format.*openssl pkey -inform der"),
        (key_with_a_password, r"own\.key is encrypted: pass password="),
        (swapped, r"own\.crt contains no certificate, but a key: are two files swapped"),
        (empty, r"own\.key is empty"),
        (authority_first, r"own\.key does not match the first certificate"),
        (no_authority, r"authority\.crt contains no certificate, but a key"),
    ],
)
def test_a_mistake_with_the_files_is_named(files, mistake, told):
    mistake(*files)

    with pytest.raises(InvalidConfigError, match=told):
        MutualTLS.from_files(*files)


def test_a_wrong_password_is_named(files):
    key_with_a_password(*files)

    with pytest.raises(InvalidConfigError, match="wrong password for"):
        MutualTLS.from_files(*files, password="ABC")
    assert MutualTLS.from_files(*files, password="abc")
