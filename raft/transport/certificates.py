"""Server ids in TLS certificates, and the SSL contexts for mutual TLS (docs/security.md).

A certificate is bound to a server id, not to a host name. The id is a subject alternative name:
either the URI `raft:server:<id>` with the id percent-encoded or, if the certificate has no such
URI, a DNS name.
"""

import os
import ssl
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote, unquote

from raft.errors import InvalidConfigError
from raft.status.expiry import Expiry, Part, name_expired
from raft.status.findings import Finding, Kind
from raft.transport.chain import chain_expiry
from raft.transport.pem import (
    Certificate,
    crl_expiries,
    diagnose_pem_file,
    is_encrypted,
    latest_valid_from,
    parse_certificates,
    read_certificates,
)
from raft.types import ServerID
from raft.util.files import warn_if_secret_exposed

_URI_PREFIX = "raft:server:"
# Limit on the rounds of an in-memory handshake, which normally needs two.
_MAX_HANDSHAKE_ROUNDS = 10
_NOT_YET_VALID = "not yet valid"  # appears in OpenSSL's errors for both certificates and CRLs
_TIME_FORMAT = "%Y-%m-%d %H:%M:%S UTC"
_NOT_TLS_REASONS = (
    "WRONG_VERSION_NUMBER",
    "HTTP_REQUEST",
    "HTTPS_PROXY_REQUEST",
    "UNKNOWN_PROTOCOL",
)

_Path = str | os.PathLike[str]


# ---- server ids in certificates ----


def server_uri(server_id: ServerID) -> str:
    """Return the URI that identifies a server in a certificate. Any server id can be encoded."""
    return _URI_PREFIX + quote(server_id, safe="")


def certificate_ids(certificate: Mapping[str, Any]) -> frozenset[ServerID]:
    """Return the server ids in a certificate, as decoded by `ssl.SSLObject.getpeercert`.

    A URI is accepted only if it matches the output of `server_uri` exactly. DNS names are used only
    if there is no server URI, because ordinary web server certificates contain DNS names too.
    """
    names = certificate.get("subjectAltName", ())
    uris = [n for kind, n in names if kind == "URI" and n.startswith(_URI_PREFIX)]
    if not uris:
        return frozenset(name for kind, name in names if kind == "DNS" and "*" not in name)
    ids = {uri: unquote(uri[len(_URI_PREFIX) :]) for uri in uris}
    # Accept only the canonical encoding of each id.
    return frozenset(i for uri, i in ids.items() if i and server_uri(i) == uri)


def dns_name_warning(certificate: Mapping[str, Any], server_id: ServerID) -> Finding | None:
    """Return a warning if the certificate identifies the server only by DNS name, or None."""
    if ("DNS", server_id) not in certificate.get("subjectAltName", ()):
        return None
    if server_uri(server_id) in (name for _, name in certificate["subjectAltName"]):
        return None
    return Finding(
        Kind.CERTIFICATE,
        f"This server's certificate identifies it only by the DNS name {server_id}, which a web"
        " server's certificate could also contain.",
        steps=[f"Reissue it with URI:{server_uri(server_id)} (`raft help security`)."],
    )


# ---- SSL contexts ----


@dataclass(frozen=True, slots=True)
class MutualTLS:
    """A server's pair of SSL contexts: `server` for inbound connections, `client` for outbound.

    Usually created with `from_files`. Custom contexts must require a peer certificate, disable host
    name checking and require TLS 1.2 or later; otherwise `InvalidConfigError` is raised.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext
    revoked_until: float | None = None
    """Unix time at which the certificate revocation list (CRL) expires, or None without a CRL.

    After this time OpenSSL rejects every peer of this server's CA.
    """
    read_again: Callable[[], MutualTLS] | None = field(default=None, repr=False, compare=False)
    """Builds new contexts by reading the same files again. None for custom contexts."""
    # What `ssl` does not reveal about the files: the presented chain, and each CA's CRL expiry.
    _chain: Sequence[Certificate] = field(default=(), init=False, repr=False, compare=False)
    _crl_ends: Mapping[bytes, float] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        self.check()

    def check(self) -> None:
        """Raise `InvalidConfigError` unless both contexts are configured for mutual TLS.

        SSL contexts are mutable, so a check that has passed once may fail later.
        """
        for side, wrong_protocol in (
            ("server", ssl.PROTOCOL_TLS_CLIENT),
            ("client", ssl.PROTOCOL_TLS_SERVER),
        ):
            context = getattr(self, side)
            if not isinstance(context, ssl.SSLContext) or context.protocol == wrong_protocol:
                raise InvalidConfigError(
                    f"{side} must be an ssl.SSLContext created for {side}-side connections"
                )
            if context.verify_mode is not ssl.CERT_REQUIRED:
                raise InvalidConfigError(
                    f"the {side} context does not require a certificate, so any peer could connect:"
                    " set verify_mode = ssl.CERT_REQUIRED"
                )
            if context.check_hostname:
                raise InvalidConfigError(
                    f"the {side} context checks host names, but Raft certificates contain server"
                    " ids instead: set check_hostname = False"
                )
            if context.minimum_version < ssl.TLSVersion.TLSv1_2:
                raise InvalidConfigError(
                    f"the {side} context allows versions before TLS 1.2:"
                    " set minimum_version = ssl.TLSVersion.TLSv1_3"
                )

    @classmethod
    def from_files(
        cls,
        certificate: _Path,
        key: _Path,
        authority: _Path,
        password: str | None = None,
        *,
        revoked: _Path | None = None,
    ) -> MutualTLS:
        """Create TLS 1.3 contexts from PEM files.

        Args:
            certificate: this server's certificate, followed by any intermediate certificates.
            key: the certificate's private key, encrypted with `password` if one is given.
            authority: the CA certificates used to verify peers. Use a CA dedicated to the cluster,
                because TLS accepts every server that the CA has certified.
            revoked: the CA's certificate revocation list (CRL). Renew and reload it before it
                expires; after that, no peer is accepted.

        Raises:
            InvalidConfigError: a file is unreadable or has the wrong contents, or the certificate
                has expired, is not yet valid, or was not issued by `authority`.
        """
        read = partial(cls.from_files, certificate, key, authority, password, revoked=revoked)
        contexts = cls._load(certificate, key, authority, password, revoked, read)
        warn_if_secret_exposed(key, "private key")
        try:
            contexts.own_certificate()
        except InvalidConfigError as exc:
            text = f"certificate {certificate} with authority {authority}: {exc}"
            files = certificate, authority, *([] if revoked is None else [revoked])
            if _NOT_YET_VALID in str(exc) and (start := latest_valid_from(*files)):
                text += f". These files are valid from {start:{_TIME_FORMAT}}"
            if "certificate has expired" in str(exc):
                text += name_expired(contexts._expiries(), datetime.now(UTC).timestamp())
            raise InvalidConfigError(text) from exc
        return contexts

    @classmethod
    def _load(
        cls,
        certificate: _Path,
        key: _Path,
        authority: _Path,
        password: str | None,
        revoked: _Path | None = None,
        read_again: Callable[[], MutualTLS] | None = None,
    ) -> MutualTLS:
        for path in (certificate, key, authority, *([] if revoked is None else [revoked])):
            if os.path.exists(path) and not os.path.isfile(path):
                raise InvalidConfigError(f"{os.fspath(path)} is not a regular file")
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        server.num_tickets = 0  # connections are long-lived, so sessions are never resumed
        for context in (server, client):
            context.verify_mode = ssl.CERT_REQUIRED
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            _limit_key_exchange(context)
            try:
                # If the password were None, OpenSSL would block on a prompt at the terminal.
                context.load_cert_chain(certificate, key, password or "")
            except OSError as exc:
                raise InvalidConfigError(
                    f"certificate {certificate} with key {key} cannot be used:"
                    f" {_explain_key_pair_error(certificate, key, password, exc)}"
                ) from exc
            try:
                context.load_verify_locations(authority)
            except OSError as exc:
                reason = diagnose_pem_file(authority, "CERTIFICATE") or describe_ssl_error(exc)
                raise InvalidConfigError(
                    f"certificate authority {authority} cannot be used: {reason}"
                ) from exc
            if revoked is not None:
                context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
                trusted = context.cert_store_stats()["x509"]
                try:
                    context.load_verify_locations(revoked)
                except OSError as exc:
                    raise InvalidConfigError(
                        f"list of revoked certificates {revoked} cannot be used:"
                        f" {describe_ssl_error(exc)}"
                    ) from exc
                # Any certificate in the CRL file would be trusted as a CA.
                if context.cert_store_stats()["x509"] != trusted:
                    raise InvalidConfigError(
                        f"list of revoked certificates {revoked} also contains certificates: the"
                        " file must contain only the revocation list"
                    )
        chain, crl_ends = read_certificates(certificate), crl_expiries(revoked) if revoked else {}
        # While the CA is replaced, the file also has the list of the other one.
        own_ends = [crl_ends[each.issuer] for each in chain[:1] if each.issuer in crl_ends]
        contexts = cls(server, client, min(own_ends or crl_ends.values(), default=None), read_again)
        object.__setattr__(contexts, "_chain", chain)
        object.__setattr__(contexts, "_crl_ends", crl_ends)
        return contexts

    def _expiries(self) -> list[Expiry]:
        """Return the ends of this side's own chain and CRL, as far as they can be read."""
        own = self._chain[:1]
        with suppress(InvalidConfigError):  # the contexts may be custom ones, or have been changed
            own = list(parse_certificates([self._connect_to_self().getpeercert(True) or b""]))
        chain = [self._chain_expiry(each) for each in own]
        return [*chain, *_crl_expiry(self.revoked_until, chain)]

    def _peer_expiries(self, der: bytes) -> tuple[list[Expiry], list[Expiry]]:
        """Return the ends of a peer's chain, and of this side's CRL for it.

        The intermediate certificates that the peer has sent are unknown.
        """
        for peer in parse_certificates([der]):
            chain = [self._chain_expiry(peer)]
            return chain, _crl_expiry(self._crl_ends.get(peer.issuer), chain)
        return [], []

    def _chain_expiry(self, certificate: Certificate) -> Expiry:
        trusted = set(parse_certificates(self.client.get_ca_certs(binary_form=True)))
        return chain_expiry(certificate, set(self._chain), trusted)

    def own_certificate(self) -> Mapping[str, Any]:
        """Return this server's certificate, as seen by a peer that trusts the same CA.

        Raises:
            InvalidConfigError: such a peer would reject the certificate, for example because it has
                expired or is not yet valid.
        """
        return self._connect_to_self().getpeercert() or {}

    def _connect_to_self(self) -> ssl.SSLObject:
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.client.wrap_bio(to_client, to_server, server_side=False)
        waiting = [client, self.server.wrap_bio(to_server, to_client, server_side=True)]
        try:
            for _ in range(_MAX_HANDSHAKE_ROUNDS):
                for side in waiting.copy():
                    try:
                        side.do_handshake()
                        waiting.remove(side)
                    except ssl.SSLWantReadError:
                        pass  # this side needs data from the other side first
            return client
        except ssl.SSLError as exc:
            reason = getattr(exc, "verify_message", None) or describe_ssl_error(exc)
            if _NOT_YET_VALID in reason:
                reason += (
                    f". This host's clock reads {datetime.now(UTC):{_TIME_FORMAT}}: correct it, or"
                    " the clock of the machine that issued the certificate"
                )
            elif "CRL has expired" in reason:
                reason += ". Renew the list of revoked certificates"
            elif "CRL" in reason:
                reason += (
                    ". The list of revoked certificates was issued by a different CA: while you"
                    " rotate the CA, concatenate the lists of both CAs in one file. If the old CA"
                    " has no list, install none until the rotation is complete"
                )
            raise InvalidConfigError(
                f"peers that use these files would reject this server's certificate: {reason}"
            ) from exc


def _crl_expiry(end: float | None, chain: list[Expiry]) -> list[Expiry]:
    """Return the end of a CRL, unless it lasts as long as the CA, so that renewing cannot help."""
    if end is None or any(each.part is Part.AUTHORITY and each.at <= end for each in chain):
        return []
    return [Expiry(end, Part.REVOCATIONS)]


def _explain_key_pair_error(
    certificate: _Path, key: _Path, password: str | None, error: OSError
) -> str:
    """Return an explanation of why a certificate and its key failed to load."""
    if mistake := diagnose_pem_file(certificate, "CERTIFICATE") or diagnose_pem_file(key, "KEY"):
        return mistake
    if isinstance(error, ssl.SSLError) and is_encrypted(key):
        if password is None:
            return f"{key} is encrypted: pass password=..., or use an unencrypted key"
        return f"wrong password for {key}"
    if isinstance(error, ssl.SSLError) and "MISMATCH" in (error.reason or ""):
        return f"{key} does not match the first certificate in the file: put this server's first"
    return describe_ssl_error(error)


def _limit_key_exchange(context: ssl.SSLContext) -> None:
    """Allow only key exchange groups that are cheap to compute.

    With other groups, any client could consume 120 ms of CPU per handshake (CVE-2002-20001).
    """
    context.set_ecdh_curve("prime256v1")
    with suppress(ssl.SSLError):  # the post-quantum group requires OpenSSL 3.5
        context.set_groups("X25519MLKEM768:prime256v1")


def describe_ssl_error(error: OSError) -> str:
    """Return a human-readable description of an OpenSSL or OS error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError) and error.reason:
        if error.reason in _NOT_TLS_REASONS:
            return "it does not speak TLS"
        return error.reason.replace("_", " ").lower()
    return str(error)


def certificate_expiry(certificate: Mapping[str, Any]) -> float | None:
    """Return a certificate's expiry as a Unix time, or None if it has no `notAfter` field."""
    until = certificate.get("notAfter")
    return None if until is None else float(ssl.cert_time_to_seconds(until))
