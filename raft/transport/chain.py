"""Finds the first certificate of a chain to expire.

`ssl` shows the chain that OpenSSL has verified only for a connection's peer. So this module
rebuilds a chain by the same rules. It checks no signature, and its result only informs operators.
"""

from collections.abc import Set

from raft.status.expiry import Expiry, Part
from raft.transport.pem import Certificate


def chain_expiry(
    certificate: Certificate,
    intermediates: Set[Certificate],
    trusted: Set[Certificate],
    part: Part = Part.CERTIFICATE,
) -> Expiry:
    """Return the first end in the chain of `certificate`. Those outside the chain do not count."""
    own = Expiry(certificate.end, part)
    if _has_issued(certificate, certificate):
        return own
    # OpenSSL prefers a trusted issuer to one that the peer has sent.
    issuers = {each for each in trusted if _has_issued(each, certificate)}
    issuers = issuers or {each for each in intermediates if _has_issued(each, certificate)}
    ends = []
    for issuer in issuers:
        kind = Part.AUTHORITY if _has_issued(issuer, issuer) else Part.INTERMEDIATE
        ends.append(chain_expiry(issuer, intermediates - issuers, trusted - issuers, kind))
    # A CA that was renewed with the same key has several certificates, and any valid one will do.
    return min(own, max(ends, default=own))


def _has_issued(issuer: Certificate, certificate: Certificate) -> bool:
    """Compare the key ids too, if both have one, because a new CA may reuse the old one's name."""
    key_ids = {issuer.key_id, certificate.issuer_key_id} - {b""}
    return issuer.subject == certificate.issuer and len(key_ids) <= 1
