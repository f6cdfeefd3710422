"""Inspection of PEM files: diagnoses common mistakes and reads validity periods."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

_CRL_PATTERN = re.compile(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", re.DOTALL)
_CERT_OR_CRL_PATTERN = re.compile(
    rb"-----BEGIN (CERTIFICATE|X509 CRL)-----(.*?)-----END \1-----", re.DOTALL
)
# ASN.1 UTCTime and GeneralizedTime, by tag.
_ASN1_TIME_FORMATS = {
    0x17: "%y%m%d%H%M%SZ",
    0x18: "%Y%m%d%H%M%SZ",
}
_DER_SEQUENCE_TAG = b"\x30"  # the first byte of a certificate or key in DER format

_Path = str | os.PathLike[str]


def diagnose_pem_file(path: _Path, kind: str) -> str:
    """Describe what is wrong with a PEM file, or return "" if no problem is found.

    `kind` is the expected content: "CERTIFICATE" or "KEY".
    """
    try:
        data = Path(path).read_bytes()
    except OSError:
        return ""  # the caller's own error already explains an unreadable file
    if not data.strip():
        return f"{path} is empty"
    if data.startswith(_DER_SEQUENCE_TAG) and b"-----BEGIN" not in data:
        command = "x509" if kind == "CERTIFICATE" else "pkey"
        return (
            f"{path} is in DER format, and must be in PEM format: `openssl {command} -inform der"
            f" -in {path}` converts it"
        )
    if f"{kind}-----".encode() in data:
        return ""
    other = "a key" if b"KEY-----" in data else "a certificate" if b"CERTIFICATE" in data else ""
    hint = f", but {other}: are two files swapped?" if other else ""
    return f"{path} contains no {kind.lower()}{hint}"


def is_encrypted(key: _Path) -> bool:
    """Return True if a private key file is protected by a password."""
    return b"ENCRYPTED" in Path(key).read_bytes()


# ---- validity periods ----


def latest_valid_from(*paths: _Path) -> datetime | None:
    """Return the time from which all certificates and CRLs in the files are valid.

    Return None if the files contain neither. OpenSSL must already have validated their format.
    """
    starts = []
    for path in paths:
        for kind, encoded in _CERT_OR_CRL_PATTERN.findall(Path(path).read_bytes()):
            _, signed = next(_der_elements(base64.b64decode(encoded)))
            fields = list(_der_elements(next(_der_elements(signed))[1]))
            # The validity period is the third SEQUENCE, after the algorithm and the issuer (RFC
            # 5280).
            if kind == b"CERTIFICATE":
                fields = list(
                    _der_elements(
                        [value for tag, value in fields if tag == _DER_SEQUENCE_TAG[0]][2]
                    )
                )
            tag, since = next((tag, value) for tag, value in fields if tag in _ASN1_TIME_FORMATS)
            starts.append(
                datetime.strptime(since.decode(), _ASN1_TIME_FORMATS[tag]).replace(tzinfo=UTC)
            )
    return max(starts, default=None)


def crl_expiry(path: _Path) -> float | None:
    """Return the earliest expiry of the CRLs in a file as a Unix time, or None if they have none.

    The `ssl` module does not expose this value. OpenSSL has already loaded the file, so the CRLs
    are known to follow RFC 5280, section 5.1.
    """
    ends = []
    for encoded in _CRL_PATTERN.findall(Path(path).read_bytes()):
        ((_, signed),) = _der_elements(base64.b64decode(encoded))
        _, content = next(_der_elements(signed))
        times = [
            (tag, value.decode())
            for tag, value in _der_elements(content)
            if tag in _ASN1_TIME_FORMATS
        ]
        for tag, until in times[1:]:  # skip thisUpdate, the time at which the CRL was issued
            ends.append(
                datetime.strptime(until, _ASN1_TIME_FORMATS[tag]).replace(tzinfo=UTC).timestamp()
            )
    return min(ends, default=None)


def _der_elements(sequence: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each element of a DER-encoded ASN.1 sequence."""
    offset = 0
    while offset < len(sequence):
        tag, length = sequence[offset], sequence[offset + 1]
        offset += 2
        if length > 0x7F:  # long form: the low 7 bits give the size of the length field
            count = length - 0x80
            length = int.from_bytes(sequence[offset : offset + count], "big")
            offset += count
        yield tag, sequence[offset : offset + length]
        offset += length
