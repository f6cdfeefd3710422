"""Inspection of PEM files: diagnoses common mistakes and reads validity periods."""

import base64
import codecs
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

# ASN.1 UTCTime and GeneralizedTime, by tag.
_ASN1_TIME_FORMATS = {
    0x17: "%y%m%d%H%M%SZ",
    0x18: "%Y%m%d%H%M%SZ",
}
_DER_SEQUENCE_TAG = b"\x30"  # the first byte of a certificate or key in DER format
_EXTENSIONS_TAG, _KEY_ID_TAG = 0xA3, 0x80  # in a certificate, and in its authority key identifier
_SUBJECT_KEY_OID, _AUTHORITY_KEY_OID = b"\x55\x1d\x0e", b"\x55\x1d\x23"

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


# These functions read only what OpenSSL has loaded. See RFC 5280, sections 4.1 and 5.1.


class Certificate(NamedTuple):
    """The fields that place a certificate in a chain. Names are in DER, and times Unix times."""

    subject: bytes
    issuer: bytes
    key_id: bytes  # either id may be empty
    issuer_key_id: bytes
    start: float
    end: float


def parse_certificates(encoded: Iterable[bytes]) -> Iterator[Certificate]:
    """Parse certificates in DER format. Skip those with a deviation that OpenSSL tolerates."""
    for der in encoded:
        with suppress(ValueError, IndexError, StopIteration):
            yield _parse_certificate(der)


def _parse_certificate(der: bytes) -> Certificate:
    fields = _signed_fields(der)
    _algorithm, issuer, validity, subject, _key = _sequences(fields)
    extensions = {}
    for _, listed in _der_elements(dict(fields).get(_EXTENSIONS_TAG, b"")):
        for _, extension in _der_elements(listed):
            (_, oid), *_, (_, value) = _der_elements(extension)
            if oid in (_SUBJECT_KEY_OID, _AUTHORITY_KEY_OID):
                extensions[oid] = next(_der_elements(value))[1]
    key_id = extensions.get(_SUBJECT_KEY_OID, b"")
    authority = dict(_der_elements(extensions.get(_AUTHORITY_KEY_OID, b"")))
    start, end = _times(_der_elements(validity))
    return Certificate(subject, issuer, key_id, authority.get(_KEY_ID_TAG, b""), start, end)


def read_certificates(path: _Path) -> list[Certificate]:
    """Return the certificates in a file, in their order."""
    return list(parse_certificates(_pem_blocks(path, b"CERTIFICATE")))


def latest_valid_from(*paths: _Path) -> datetime | None:
    """Return the time from which all certificates and CRLs in the files are valid, if any."""
    starts = []
    for path in paths:
        starts += [each.start for each in read_certificates(path)]
        starts += [_times(_signed_fields(der))[0] for der in _pem_blocks(path, b"X509 CRL")]
    return datetime.fromtimestamp(max(starts), UTC) if starts else None


def crl_expiries(path: _Path) -> dict[bytes, float]:
    """Return when the CRLs in a file expire, by issuer. The `ssl` module does not expose this."""
    ends: dict[bytes, float] = {}
    for fields in map(_signed_fields, _pem_blocks(path, b"X509 CRL")):
        issuer = _sequences(fields)[1]
        for end in _times(fields)[1:]:  # skip thisUpdate, the time at which the CRL was issued
            ends[issuer] = min(end, ends.get(issuer, end))
    return ends


def _pem_blocks(path: _Path, kind: bytes) -> Iterator[bytes]:
    pattern = b"^-----BEGIN %b-----(.*?)-----END" % kind
    data = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8)
    return map(base64.b64decode, re.findall(pattern, data, re.DOTALL | re.MULTILINE))


def _signed_fields(der: bytes) -> list[tuple[int, bytes]]:
    _, signed = next(_der_elements(der))
    _, content = next(_der_elements(signed))
    return list(_der_elements(content))


def _sequences(fields: Iterable[tuple[int, bytes]]) -> list[bytes]:
    return [value for tag, value in fields if tag == _DER_SEQUENCE_TAG[0]]


def _times(fields: Iterable[tuple[int, bytes]]) -> list[float]:
    return [
        datetime.strptime(value.decode(), _ASN1_TIME_FORMATS[tag]).replace(tzinfo=UTC).timestamp()
        for tag, value in fields
        if tag in _ASN1_TIME_FORMATS
    ]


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
