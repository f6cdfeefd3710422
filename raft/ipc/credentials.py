"""Reads the secret or the certificates of a node or a client from environment variables."""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypedDict

from raft.config import MIB
from raft.errors import InvalidConfigError
from raft.logs import get_logger
from raft.transport.certificates import MutualTLS
from raft.transport.secret import check_secrets
from raft.types import ServerID
from raft.util.files import read_limited, warn_if_secret_exposed
from raft.util.variables import read_variable, split_list

_log = get_logger(__name__)

_MAX_SECRET_BYTES = 16 * MIB
_PUBLIC_TLS_FILES = ("server.crt", "authority.crt", "revoked.crl")
STRAY_CHARACTER = re.compile(r"""[\s;,="']""")  # left by a wrong separator, or by quoting


class Credentials(TypedDict):
    """The keyword arguments with which `Endpoint` and `RaftClient` authenticate over TCP."""

    secret: list[bytes] | None
    tls: MutualTLS | None
    authorize: list[ServerID]


def read_credentials(environment: Mapping[str, str], address: str) -> Credentials:
    """Return the credentials for a TCP endpoint or client. Raise `InvalidConfigError` if unset."""
    secret, tls = read_secret_or_tls(environment)
    names = split_list(read_variable(environment, "RAFT_AUTHORIZE"))
    # This only warns, because a certificate may have such an id.
    for name in filter(STRAY_CHARACTER.search, names):
        _log.warning("RAFT_AUTHORIZE has %r as a single id: separate ids with commas", name)
    if secret is None and tls is None:
        raise InvalidConfigError(
            f"a client of {address} has full access, so both sides must authenticate: set"
            " SECRET_FILE or RAFT_TLS, or pass secret=... or tls=... See `raft help containers`"
        )
    if tls and not names:
        raise InvalidConfigError(
            f"RAFT_AUTHORIZE is required to use TLS on {address}: set it to the certificate"
            " ids to accept. On a node, list the clients (such as web,worker); on a client,"
            " list the nodes (such as n1,n2,n3)"
        )
    return Credentials(secret=secret, tls=tls, authorize=names)


def read_secret_or_tls(
    environment: Mapping[str, str],
) -> tuple[list[bytes] | None, MutualTLS | None]:
    """Return the secrets of SECRET_FILE and the certificates of RAFT_TLS, or None for each."""
    secret_file, tls = (_read_path(environment, name) for name in ("SECRET_FILE", "RAFT_TLS"))
    if secret_file and tls:
        raise InvalidConfigError(
            "SECRET_FILE and RAFT_TLS are both set: set only one of them, and use the same"
            " one on all servers"
        )
    return (
        _read_secrets(secret_file, _secret_paths(secret_file)) if secret_file else None,
        _read_certificates(Path(tls)) if tls else None,
    )


class CredentialFiles:
    """Notices changes of a client's files in SECRET_FILE or RAFT_TLS.

    Create it before reading them, so that it misses no change.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        tls = _read_path(environment, "RAFT_TLS")
        self._folder = Path(tls).absolute() if tls else None
        if self._folder:
            self._files = [self._folder / name for name in _PUBLIC_TLS_FILES]
        else:
            paths = _secret_paths(_read_path(environment, "SECRET_FILE"))
            is_rereadable = all(map(os.path.isfile, paths))  # a pipe can be read only once
            self._files = [Path(each).absolute() for each in paths if is_rereadable]
        self._loaded = self._rejected = self._contents()

    def _contents(self) -> dict[Path, bytes | None]:
        contents = {}
        for path in filter(os.path.isfile, self._files):
            with suppress(OSError), path.open("rb") as file:
                contents[path] = read_limited(file, _MAX_SECRET_BYTES)
        return contents

    def read_if_changed(self) -> MutualTLS | list[bytes] | None:
        """Return the new certificates or secrets, or None if the files are unchanged or invalid."""
        if (contents := self._contents()) != self._loaded:
            try:
                renewed, self._loaded = self._read(), contents
                return renewed
            except InvalidConfigError as error:
                if contents != self._rejected:
                    kind = "certificates" if self._folder else "secret"
                    _log.warning("keeping the old %s error=%s", kind, error)
                self._rejected = contents
        return None

    def _read(self) -> MutualTLS | list[bytes]:
        if self._folder:
            return _read_certificates(self._folder)
        paths = [str(each) for each in self._files]
        return _read_secrets(",".join(paths), paths)


def _read_path(environment: Mapping[str, str], name: str) -> str:
    """Return the path in a variable. Quotes are kept only if the file's name really has them."""
    literal = environment.get(name, "").strip()
    return literal if os.path.exists(literal) else read_variable(environment, name)


def _secret_paths(listed: str) -> list[str]:
    return [listed] if os.path.exists(listed) else split_list(listed)


def _read_secrets(listed: str, paths: Sequence[str]) -> list[bytes]:
    """Read one secret from each of the files that SECRET_FILE lists. The first is used for dialing.

    Each secret needs its own file, because a long or binary secret may contain newlines.
    """
    secrets = []
    try:
        for path in paths:
            with Path(path).open("rb") as file:
                secret = read_limited(file, _MAX_SECRET_BYTES)
            if secret is None:
                raise InvalidConfigError(
                    f"a secret must be at most {_MAX_SECRET_BYTES // MIB} MiB. Correct the path, or"
                    " create a secret with `openssl rand -hex 32`"
                )
            secrets.append(secret)
            warn_if_secret_exposed(path, "secret")
        check_secrets(secrets)
    except OSError as error:
        raise InvalidConfigError(
            f"SECRET_FILE: cannot read {path!r:.200}: {error.strerror}. Expected the path of a"
            " file, or two paths with a comma between them"
        ) from error
    except InvalidConfigError as error:
        raise InvalidConfigError(f"SECRET_FILE is {listed!r}: {error}") from None
    return secrets


def _read_certificates(folder: Path) -> MutualTLS:
    """Load a server's TLS files from a directory created by `raft certificates`."""
    files = folder / "server.crt", folder / "server.key", folder / "authority.crt"
    if missing := [path.name for path in files if not os.path.exists(path)]:
        raise InvalidConfigError(
            f"the RAFT_TLS directory {folder} is missing {', '.join(missing)}: see `raft help"
            " security`"
        )
    revoked = folder / "revoked.crl"
    try:
        return MutualTLS.from_files(*files, revoked=revoked if os.path.lexists(revoked) else None)
    except (InvalidConfigError, OSError) as error:
        raise InvalidConfigError(f"RAFT_TLS: {error}") from error
