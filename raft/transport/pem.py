"""What files in PEM format hold: mistakes in them, and when they begin and end to be valid."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

_LISTS = re.compile(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", re.DOTALL)
_SIGNED = re.compile(rb"-----BEGIN (CERTIFICATE|X509 CRL)-----(.*?)-----END \1-----", re.DOTALL)
_TIMES = {0x17: "%y%m%d%H%M%SZ", 0x18: "%Y%m%d%H%M%SZ"}  # the tags of ASN.1's two kinds
_SEQUENCE = b"\x30"  # with which a certificate or key begins in DER format

_Path = str | os.PathLike[str]


def mistake_in(path: _Path, kind: str) -> str:
    """Return what is wrong with a file that is to hold a `CERTIFICATE` or `KEY`, else ""."""
    try:
        data = Path(path).read_bytes()
    except OSError:
        return ""  # the error says so itself
    if not data.strip():
        return f"{path} is empty"
    if data.startswith(_SEQUENCE) and b"-----BEGIN" not in data:
        command = "x509" if kind == "CERTIFICATE" else "pkey"
        return (
            f"{path} is in DER format, and must be in PEM format: `openssl {command} -inform der"
            f" -in {path}` prints it so"
        )
    if f"{kind}-----".encode() in data:
        return ""
    other = "a key" if b"KEY-----" in data else "a certificate" if b"CERTIFICATE" in data else ""
    hint = f", but {other}: are two files swapped?" if other else ""
    return f"{path} holds no {kind.lower()}{hint}"


def is_encrypted(key: _Path) -> bool:
    """Tell whether a private key has a password."""
    return b"ENCRYPTED" in Path(key).read_bytes()


# ---- times ----


def start_of(*paths: _Path) -> datetime | None:
    """Return from when all certificates and lists in files are valid, which OpenSSL has read."""
    starts = []
    for path in paths:
        for kind, encoded in _SIGNED.findall(Path(path).read_bytes()):
            _, signed = next(_parts(base64.b64decode(encoded)))
            fields = list(_parts(next(_parts(signed))[1]))
            if kind == b"CERTIFICATE":  # its times follow the algorithm and the issuer (RFC 5280)
                fields = list(_parts([value for tag, value in fields if tag == _SEQUENCE[0]][2]))
            tag, since = next((tag, value) for tag, value in fields if tag in _TIMES)
            starts.append(datetime.strptime(since.decode(), _TIMES[tag]).replace(tzinfo=UTC))
    return max(starts, default=None)


def end_of_list(path: _Path) -> float | None:
    """Return when the first of the lists in a file ends; the `ssl` module does not tell.

    OpenSSL has read the file before, so it holds lists as RFC 5280 has them (5.1).
    """
    ends = []
    for encoded in _LISTS.findall(Path(path).read_bytes()):
        ((_, signed),) = _parts(base64.b64decode(encoded))
        _, content = next(_parts(signed))
        times = [(tag, value.decode()) for tag, value in _parts(content) if tag in _TIMES]
        for tag, until in times[1:]:  # the first is when it was made
            ends.append(datetime.strptime(until, _TIMES[tag]).replace(tzinfo=UTC).timestamp())
    return min(ends, default=None)


def _parts(sequence: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield tag and content of each value in a sequence of ASN.1 (DER)."""
    at = 0
    while at < len(sequence):
        tag, length = sequence[at], sequence[at + 1]
        at += 2
        if length > 0x7F:  # it says how many bytes the length has
            count = length - 0x80
            length = int.from_bytes(sequence[at : at + count], "big")
            at += count
        yield tag, sequence[at : at + length]
        at += length
