"""Inspection of PEM files: diagnoses common mistakes and reads validity periods."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

_LISTS = re.compile(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", re.DOTALL)
_SIGNED = re.compile(rb"-----BEGIN (CERTIFICATE|X509 CRL)-----(.*?)-----END \1-----", re.DOTALL)
_TIMES = {0x17: "%y%m%d%H%M%SZ", 0x18: "%Y%m%d%H%M%SZ"}  # ASN.1 UTCTime and GeneralizedTime, by tag
_SEQUENCE = b"\x30"  # the first byte of a certificate or key in DER format

_Path = str | os.PathLike[str]


def mistake_in(path: _Path, kind: str) -> str:
    """Describe what is wrong with a PEM file, or return "" if no problem is found.

    `kind` is the expected content: "CERTIFICATE" or "KEY".
    """
    try:
        data = Path(path).read_bytes()
    except OSError:
        return ""  # the caller's own error already explains an unreadable file
    if not data.strip():
        return f"{path} is empty"
    if data.startswith(_SEQUENCE) and b"-----BEGIN" not in data:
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


def start_of(*paths: _Path) -> datetime | None:
    """Return the time from which all certificates and CRLs in the files are valid.

    Return None if the files contain neither. OpenSSL must already have validated their format.
    """
    starts = []
    for path in paths:
        for kind, encoded in _SIGNED.findall(Path(path).read_bytes()):
            _, signed = next(_parts(base64.b64decode(encoded)))
            fields = list(_parts(next(_parts(signed))[1]))
            # The validity period is the third SEQUENCE, after the algorithm and the issuer (RFC
            # 5280).
            if kind == b"CERTIFICATE":
                fields = list(_parts([value for tag, value in fields if tag == _SEQUENCE[0]][2]))
            tag, since = next((tag, value) for tag, value in fields if tag in _TIMES)
            starts.append(datetime.strptime(since.decode(), _TIMES[tag]).replace(tzinfo=UTC))
    return max(starts, default=None)


def end_of_list(path: _Path) -> float | None:
    """Return the earliest expiry of the CRLs in a file as a Unix time, or None if they have none.

    The `ssl` module does not expose this value. OpenSSL has already loaded the file, so the CRLs
    are known to follow RFC 5280, section 5.1.
    """
    ends = []
    for encoded in _LISTS.findall(Path(path).read_bytes()):
        ((_, signed),) = _parts(base64.b64decode(encoded))
        _, content = next(_parts(signed))
        times = [(tag, value.decode()) for tag, value in _parts(content) if tag in _TIMES]
        for tag, until in times[1:]:  # skip thisUpdate, the time at which the CRL was issued
            ends.append(datetime.strptime(until, _TIMES[tag]).replace(tzinfo=UTC).timestamp())
    return min(ends, default=None)


def _parts(sequence: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each element of a DER-encoded ASN.1 sequence."""
    at = 0
    while at < len(sequence):
        tag, length = sequence[at], sequence[at + 1]
        at += 2
        if length > 0x7F:  # long form: the low 7 bits give the size of the length field
            count = length - 0x80
            length = int.from_bytes(sequence[at : at + count], "big")
            at += count
        yield tag, sequence[at : at + length]
        at += length
