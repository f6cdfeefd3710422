"""A certificate authority for tests, which issues valid and invalid certificates."""

import datetime
from itertools import count

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from raft.transport.certificates import MutualTLS, server_uri

_PEM = serialization.Encoding.PEM
_PKCS8 = serialization.PrivateFormat.PKCS8
_NOW = datetime.datetime.now(datetime.UTC)
_DAY = datetime.timedelta(days=1)
_EARLIER = _NOW - 2 * _DAY


def _name(text):
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(subject, issuer, key, until, since=_EARLIER):
    return (
        x509.CertificateBuilder()
        .subject_name(_name(subject))
        .issuer_name(_name(issuer))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(since)
        .not_valid_after(until)
    )


class Authority:
    """A test certificate authority that writes into `folder`. `file` is the CA certificate."""

    def __init__(self, folder, name="cluster ca", *, days=3650, parent=None, key=None):
        """With a `parent`, it is an intermediate CA, which the files that it issues include."""
        self._folder = folder
        self._name = name
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self._numbers = count(1)
        signer = parent or self
        builder = (
            _builder(name, signer._name, self.key, _NOW + days * _DAY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), False)
        )
        self.file = folder / f"{name}.crt"
        self.file.write_bytes(signer._sign(builder))
        self._chain = self.file.read_bytes() + parent._chain if parent else b""

    def _sign(self, builder):
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        signed = builder.add_extension(key_id, critical=False).sign(self.key, hashes.SHA256())
        return signed.public_bytes(_PEM)

    def issue(self, *ids, names=None, expired=False, early=False, password=None, days=60):
        """Issue a certificate for the server `ids`, and return the certificate and key paths.

        If given, `names` are used as the subject alternative names instead of `ids`.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        until = _NOW - _DAY if expired else _NOW + days * _DAY
        # The common name is always "b", to check that it is never used as the server id.
        builder = _builder("b", self._name, key, until, since=_NOW + _DAY if early else _EARLIER)
        if names is None:
            names = [x509.UniformResourceIdentifier(server_uri(each)) for each in ids]
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        stem = self._folder / f"{self._name}-{next(self._numbers)}"
        certificate, key_file = stem.with_suffix(".crt"), stem.with_suffix(".key")
        certificate.write_bytes(self._sign(builder) + self._chain)
        encryption = (
            serialization.NoEncryption()
            if password is None
            else serialization.BestAvailableEncryption(password.encode())
        )
        key_file.write_bytes(key.private_bytes(_PEM, _PKCS8, encryption))
        return certificate, key_file

    def contexts(self, *ids, trust=None, **options):
        """Issue a certificate for `ids`, and return TLS contexts that use it.

        The contexts trust the authority `trust`, by default this one. The certificate is not
        validated, so that tests can present invalid ones.
        """
        return MutualTLS._load(*self.issue(*ids, **options), (trust or self).file, None)

    def revoke(self, certificate, days=30, early=False):
        """Write a revocation list that contains only `certificate`, and return its path."""
        number = x509.load_pem_x509_certificate(certificate.read_bytes()).serial_number
        revoked = x509.RevokedCertificateBuilder().serial_number(number).revocation_date(_NOW)
        made = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(_name(self._name))
            .last_update(_NOW + _DAY if early else _EARLIER)
            .next_update(_NOW + days * _DAY)
            .add_revoked_certificate(revoked.build())
            .sign(self.key, hashes.SHA256())
        )
        path = self._folder / f"{self._name}-{next(self._numbers)}.crl"
        path.write_bytes(made.public_bytes(_PEM))
        return path
