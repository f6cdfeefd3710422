"""What nodes and their clients read from environment variables. Empty ones count as not set."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypedDict

from raft.config import Config
from raft.errors import InvalidConfigError
from raft.transport import MutualTLS, TCPTransport, TLSTransport
from raft.transport.listening import split_address
from raft.types import ServerAddress, ServerID
from raft.util.files import warn_of_readers

_WAIT = 30.0  # seconds for the process before this one to give up the address


def read_members(listed: str, own: ServerID) -> dict[ServerID, ServerAddress]:
    """Return the servers of `n1=10.0.0.1:7000,n2=10.0.0.2:7000`, among which is `own`."""
    members: dict[ServerID, ServerAddress] = {}
    for each in _split(listed):
        name, _, address = map(str.strip, each.partition("="))
        if name in members:
            raise InvalidConfigError(
                f"MEMBERS has {name} twice, at {members[name]} and at {address}: give each server"
                " a name of its own, and list it once"
            )
        members[name] = address
    if own not in members or not all(members.values()):
        raise InvalidConfigError(
            f"MEMBERS is {listed!r}: give NAME=HOST:PORT,NAME=HOST:PORT, and HOST, {own!r}, in it"
        )
    return members


def open_transport(
    environment: Mapping[str, str], address: ServerAddress
) -> TCPTransport | TLSTransport | None:
    """Return the transport of the server that others dial at `address`, None for a plain one."""
    listen = read_address(environment, "RAFT_LISTEN")
    where = (listen, address) if listen else (address, None)
    secret, tls = _read_proof(environment)
    if tls:
        return TLSTransport(*where, ssl_context=tls, bind_timeout=_WAIT)
    if secret is not None or listen:
        return TCPTransport(*where, secret=secret, bind_timeout=_WAIT)
    return None


class Credentials(TypedDict):
    """The arguments by which `Endpoint` and `RaftClient` prove who they are at a port."""

    secret: list[bytes] | None
    tls: MutualTLS | None
    authorize: list[ServerID]


def read_credentials(environment: Mapping[str, str], address: str) -> Credentials:
    """Return what either side needs at a port for clients."""
    secret, tls = _read_proof(environment)
    names = _split(environment.get("RAFT_AUTHORIZE", ""))
    if secret is None and tls is None:
        raise InvalidConfigError(
            f"a client of {address} can do everything, so both sides must prove who they are: set"
            " SECRET_FILE or RAFT_TLS. See `raft help containers`"
        )
    if tls and not names:
        raise InvalidConfigError(
            f"set RAFT_AUTHORIZE to the ids that the other side of {address} may have in its"
            " certificate, as in n1,n2,n3 for a client and web,worker for a node"
        )
    return Credentials(secret=secret, tls=tls, authorize=names)


def _read_proof(environment: Mapping[str, str]) -> tuple[list[bytes] | None, MutualTLS | None]:
    secret_file, tls = (environment.get(name, "").strip() for name in ("SECRET_FILE", "RAFT_TLS"))
    if secret_file and tls:
        raise InvalidConfigError("SECRET_FILE and RAFT_TLS are both set: keep one, on all servers")
    return (
        _read_secrets(secret_file) if secret_file else None,
        _read_certificates(Path(tls)) if tls else None,
    )


def prepare_metrics(
    environment: Mapping[str, str], own: ServerID
) -> tuple[Config | None, Callable[[], None]]:
    """Return the settings of a node, and what serves its metrics until the process ends."""
    address = read_address(environment, "RAFT_METRICS")
    if not address:
        return None, lambda: None
    try:
        from prometheus_client import start_http_server

        from raft.prometheus import PrometheusSink
    except ImportError as error:
        raise InvalidConfigError(
            f"RAFT_METRICS is set: {error}: pip install 'raft-threads[prometheus]'"
        ) from None
    sink, (host, port) = PrometheusSink(own), split_address(address)

    def serve() -> None:
        try:
            start_http_server(port, addr=host, registry=sink.registry)
        except OSError as error:
            raise InvalidConfigError(
                f"RAFT_METRICS: cannot listen at {address}: {error}. Give a free address"
            ) from error

    return Config(local_id=own, metrics=sink), serve


def _read_secrets(listed: str) -> list[bytes]:
    """Return what files hold whose names have commas between them, the one to dial with first.

    Lines of one file cannot stand for several secrets: a long or a binary one has line ends.
    """
    secrets = []
    for path in [listed] if os.path.exists(listed) else _split(listed):
        secrets.append(Path(path).read_bytes())
        warn_of_readers(path, "secret")
    return secrets


def _read_certificates(folder: Path) -> MutualTLS:
    """Return the contexts of a folder as `raft certificates` makes one for each server."""
    files = folder / "server.crt", folder / "server.key", folder / "authority.crt"
    if missing := [path.name for path in files if not path.exists()]:
        raise InvalidConfigError(
            f"RAFT_TLS is {folder}, which lacks {', '.join(missing)}: see `raft help transports`"
        )
    revoked = folder / "revoked.crl"
    return MutualTLS.from_files(*files, revoked=revoked if os.path.lexists(revoked) else None)


def read_address(environment: Mapping[str, str], name: str) -> str:
    """Return the HOST:PORT of a variable, "" if it is not set."""
    address = environment.get(name, "").strip()
    try:
        if not address or all(split_address(address)):
            return address
    except ValueError:
        pass
    raise InvalidConfigError(f"{name} is {address!r}: give HOST:PORT, as in 0.0.0.0:7000")


def _split(listed: str) -> list[str]:
    return [each.strip() for each in listed.split(",") if each.strip()]
