"""A private certificate authority (CA) for mutual TLS within one cluster.

This is the command `raft certificates`:

    raft certificates create ~/authority
    raft certificates issue ~/authority n1 n2 n3

Each server gets a directory, such as `~/authority/servers/n1`, with the three files that
`MutualTLS.from_files` needs. Running `issue` again renews a certificate with the same key. `revoke`
adds all of a server's certificates to the revocation list for `from_files(revoked=...)`.

Do not store the CA directory on the servers: anyone with `authority.key` can impersonate them.
"""

import argparse
import os
import secrets
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

from raft.cli.admin import CommandResult
from raft.errors import InvalidConfigError
from raft.status.expiry import DAY, Expiry, Part
from raft.transport.certificates import certificate_ids, server_uri
from raft.types import ServerID, check_name
from raft.util.files import make_directories, open_file, warn_if_insecure
from raft.util.system import sync, sync_directory

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError:
    sys.exit("this program needs the package cryptography: pip install 'raft-threads[tls]'")

_PEM = serialization.Encoding.PEM
# Backdate the start of validity by this much to allow for clock skew.
_CLOCK_SKEW_ALLOWANCE = timedelta(hours=1)
_AUTHORITY, _REVOKED, _SERVERS, _ISSUED = "authority", "revoked.crl", "servers", "issued"


class Authority:
    """A certificate authority stored in a directory. Each file is replaced atomically."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        warn_if_insecure(folder)
        self._key = _read_key(folder / f"{_AUTHORITY}.key")
        self._certificate = _read_certificate(folder / f"{_AUTHORITY}.crt")

    @classmethod
    def create(cls, folder: Path, name: str, days: int) -> Authority:
        """Create a CA in `folder`. Raises `InvalidConfigError` if one already exists there."""
        if (folder / f"{_AUTHORITY}.key").exists():
            raise InvalidConfigError(
                f"{folder} already contains a certificate authority: use another directory"
            )
        make_directories(folder)
        key = ec.generate_private_key(ec.SECP256R1())
        # Make the subject unique: OpenSSL looks up a CA by name, and both the old and the new CA
        # are trusted during a rotation.
        number = x509.NameAttribute(NameOID.SERIAL_NUMBER, secrets.token_hex(4))
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name), number])
        usage = _key_usage(key_cert_sign=True, crl_sign=True)
        certificate = (
            _certificate_builder(subject, subject, key.public_key(), key.public_key(), days)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .sign(key, hashes.SHA256())
        )
        _write_atomically(folder / f"{_AUTHORITY}.crt", certificate.public_bytes(_PEM))
        _write_atomically(folder / f"{_AUTHORITY}.key", _key_bytes(key))
        return cls(folder)

    def issue(self, server_id: ServerID, days: int) -> Path:
        """Issue or renew a server's certificate, and return the directory with its files."""
        check_name("server id", server_id)
        folder = self._server_folder(server_id)
        make_directories(folder)
        key_file = folder / "server.key"
        if not key_file.exists():
            _write_atomically(key_file, _key_bytes(ec.generate_private_key(ec.SECP256R1())))
        names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(server_uri(server_id))])
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        # Leave the subject empty: it is not used, and some server ids exceed its length limit.
        subject = x509.Name([])
        key, signer = _read_key(key_file).public_key(), self._key.public_key()
        certificate = (
            _certificate_builder(subject, self._certificate.subject, key, signer, days)
            .add_extension(names, critical=True)
            .add_extension(_key_usage(digital_signature=True), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        data = certificate.public_bytes(_PEM)
        make_directories(self._folder / _ISSUED)
        _write_atomically(self._folder / _ISSUED / f"{certificate.serial_number:x}.crt", data)
        _write_atomically(folder / "authority.crt", self._certificate.public_bytes(_PEM))
        _write_atomically(folder / "server.crt", data)
        return folder

    def end(self) -> datetime:
        """Return when the CA expires. No certificate that it has issued is accepted after that."""
        return self._certificate.not_valid_after_utc

    def _server_folder(self, server_id: ServerID) -> Path:
        # Escape the id, including a dot, so that an id such as `..` cannot cause path traversal.
        return self._folder / _SERVERS / quote(server_id, safe="").replace(".", "%2E", 1)

    def issued_certificates(self) -> Iterator[tuple[str, x509.Certificate]]:
        """Yield (server id, certificate) for every certificate that this CA has issued."""
        for path in sorted((self._folder / _ISSUED).glob("*.crt")):
            certificate = _read_certificate(path)
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
            uris = names.value.get_values_for_type(x509.UniformResourceIdentifier)
            ids = certificate_ids({"subjectAltName": [("URI", uri) for uri in uris]})
            yield ", ".join(sorted(ids)), certificate

    def revoked_serial_numbers(self) -> set[int]:
        """Return the serial numbers in the certificate revocation list."""
        path = self._folder / _REVOKED
        if not path.exists():
            return set()
        return {each.serial_number for each in x509.load_pem_x509_crl(path.read_bytes())}

    def revocations_end(self, days: int | None) -> datetime:
        """Return the end of a revocation list that is written now, with the `days` of `revoke`."""
        now = datetime.now(UTC)
        return max(self.end(), now) if days is None else now + timedelta(days=days)

    def revoke(self, ids: Sequence[ServerID], days: int | None = None) -> Path:
        """Add all certificates of the given servers to the revocation list, and return its path.

        The list is renewed for `days` days. By default it lasts as long as the CA, because its end
        stops the cluster. The servers' private keys are deleted, so that `issue` generates new
        ones.
        """
        issued = list(self.issued_certificates())
        unknown = set(ids) - {server_id for server_id, _ in issued}
        if unknown:
            raise InvalidConfigError(f"no certificate was issued for {', '.join(sorted(unknown))}")
        numbers = self.revoked_serial_numbers()
        numbers |= {each.serial_number for server_id, each in issued if server_id in ids}
        now = datetime.now(UTC)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self._certificate.subject)
            .last_update(now - _CLOCK_SKEW_ALLOWANCE)
            .next_update(self.revocations_end(days))
            .add_extension(_authority_key_identifier(self._key.public_key()), critical=False)
            .add_extension(x509.CRLNumber(int(now.timestamp())), critical=False)
        )
        for number in sorted(numbers):
            entry = x509.RevokedCertificateBuilder().serial_number(number).revocation_date(now)
            builder = builder.add_revoked_certificate(entry.build())
        _write_atomically(
            self._folder / _REVOKED, builder.sign(self._key, hashes.SHA256()).public_bytes(_PEM)
        )
        for server_id in ids:
            (self._server_folder(server_id) / "server.key").unlink(True)
        return self._folder / _REVOKED


def _key_usage(**wanted: bool) -> x509.KeyUsage:
    names = (
        "digital_signature content_commitment key_encipherment data_encipherment key_agreement"
        " key_cert_sign crl_sign encipher_only decipher_only"
    )
    return x509.KeyUsage(**{name: wanted.get(name, False) for name in names.split()})


def _certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    signer: ec.EllipticCurvePublicKey,
    days: int,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(_authority_key_identifier(signer), critical=False)
    )


def _authority_key_identifier(signer: ec.EllipticCurvePublicKey) -> x509.AuthorityKeyIdentifier:
    """Return the authority key identifier (RFC 5280, 4.2.1.1), which strict TLS checks require."""
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(signer)


# ---- files ----


def _write_atomically(path: Path, data: bytes) -> None:
    """Write a file atomically and durably, with access for its owner only."""
    new = path.with_name(path.name + ".new")
    with open(open_file(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as file:
        file.write(data)
        file.flush()
        sync(file.fileno())
    os.replace(new, path)
    sync_directory(path.parent)


def _key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _read_owned_file(path: Path) -> bytes:
    """Read a CA file, rejecting one that another user owns and could therefore have forged."""
    with open(open_file(path, require_owner=True), "rb") as file:
        return file.read()


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(_read_owned_file(path), None)
    except FileNotFoundError as exc:
        raise InvalidConfigError(
            f"{path} does not exist: run `create` first to set up the certificate authority"
        ) from exc
    except (ValueError, TypeError) as exc:
        raise InvalidConfigError(f"{path} does not hold a private key: {exc}") from exc
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidConfigError(f"{path} does not hold an elliptic-curve private key")
    return key


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(_read_owned_file(path))
    except ValueError as exc:
        raise InvalidConfigError(f"{path} does not hold a certificate: {exc}") from exc


# ---- command line ----


def run(options: argparse.Namespace) -> CommandResult:
    """Run the certificates subcommand selected by `options` (see `add_actions`)."""
    folder = options.folder
    if options.command == "create":
        Authority.create(folder, options.name, options.days)
        return CommandResult(
            f"created a CA in {folder}: next, run `raft certificates issue {folder} ID...`",
            {"folder": str(folder)},
        )
    authority = Authority(folder)
    if options.command == "issue":
        made = {each: str(authority.issue(each, options.days)) for each in options.ids}
        lines = [f"{i}: copy {path} to that server only" for i, path in made.items()]
        if authority.end() < datetime.now(UTC) + timedelta(days=options.days):
            lines.append(
                f"the certificate authority ends first, on {authority.end():%Y-%m-%d}, and these"
                " certificates with it:\nsee `raft help replacing the certificate authority`"
            )
        data = {"folders": made, "authority_ends_at": authority.end().timestamp()}
        return CommandResult("\n".join(lines), data)
    if options.command == "revoke":
        path = authority.revoke(options.ids, options.days)
        end = authority.revocations_end(options.days)
        text = f"copy {path} to all servers, and reload them with SIGHUP or reload_certificates()"
        if end < authority.end():
            text += (
                f"\nthe list expires on {end:%Y-%m-%d}, and servers then reject all peers: renew it"
                f"\nbefore that date with `raft certificates revoke {folder}`"
            )
        return CommandResult(text, {"file": str(path), "ends_at": end.timestamp()})
    return _list_certificates(authority)


def _list_certificates(authority: Authority) -> CommandResult:
    revoked, lines, rows = authority.revoked_serial_numbers(), [], []
    for server_id, certificate in authority.issued_certificates():
        number = certificate.serial_number
        end = min(
            Expiry(certificate.not_valid_after_utc.timestamp(), Part.CERTIFICATE),
            Expiry(authority.end().timestamp(), Part.AUTHORITY),
        )
        days = (end.at - datetime.now(UTC).timestamp()) / DAY
        state = f"{days:.0f} days left" if days > 0 else "expired"
        if end.part is Part.AUTHORITY:
            state += " (the certificate authority ends first)"
        lines.append(f"{server_id}  {number:x}  {'revoked' if number in revoked else state}")
        row = {"id": server_id, "serial": f"{number:x}", "ends_at": end.at, "ends_with": end.part}
        rows.append(row | {"revoked": number in revoked})
    return CommandResult("\n".join(lines), {"certificates": rows})
