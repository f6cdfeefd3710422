"""Reads node and client settings from environment variables. An empty variable counts as unset."""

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
from raft.util.files import warn_if_secret_exposed

_BIND_TIMEOUT = 30.0  # seconds to wait for a previous process to release the address


def read_members(listed: str, own: ServerID) -> dict[ServerID, ServerAddress]:
    """Parse a member list such as `n1=10.0.0.1:7000,n2=10.0.0.2:7000`, which must include `own`."""
    members: dict[ServerID, ServerAddress] = {}
    for each in _split(listed):
        name, _, address = map(str.strip, each.partition("="))
        if name in members:
            raise InvalidConfigError(
                f"MEMBERS lists {name} twice, at {members[name]} and at {address}: list each"
                " server once, under a unique name"
            )
        members[name] = address
    if own not in members or not all(members.values()):
        raise InvalidConfigError(
            f"MEMBERS is {listed!r}, but must have the form NAME=HOST:PORT,NAME=HOST:PORT and"
            f" include this server's name (HOST is {own!r})"
        )
    return members


def open_transport(
    environment: Mapping[str, str], address: ServerAddress
) -> TCPTransport | TLSTransport | None:
    """Open the transport that the environment configures, advertising `address`.

    Return None if no secret, TLS or listen address is set, so the default transport will do.
    """
    listen = read_address(environment, "RAFT_LISTEN")
    where = (listen, address) if listen else (address, None)
    secret, tls = _read_secret_or_tls(environment)
    if tls:
        return TLSTransport(*where, ssl_context=tls, bind_timeout=_BIND_TIMEOUT)
    if secret is not None or listen:
        return TCPTransport(*where, secret=secret, bind_timeout=_BIND_TIMEOUT)
    return None


class Credentials(TypedDict):
    """The keyword arguments with which `Endpoint` and `RaftClient` authenticate over TCP."""

    secret: list[bytes] | None
    tls: MutualTLS | None
    authorize: list[ServerID]


def read_credentials(environment: Mapping[str, str], address: str) -> Credentials:
    """Return the credentials for a TCP endpoint or client. Raise `InvalidConfigError` if unset."""
    secret, tls = _read_secret_or_tls(environment)
    names = _split(environment.get("RAFT_AUTHORIZE", ""))
    if secret is None and tls is None:
        raise InvalidConfigError(
            f"a client of {address} has full access, so both sides must authenticate: set"
            " SECRET_FILE or RAFT_TLS. See `raft help containers`"
        )
    if tls and not names:
        raise InvalidConfigError(
            f"RAFT_AUTHORIZE is required to use TLS on {address}: set it to the certificate"
            " ids to accept. On a node, list the clients (such as web,worker); on a client,"
            " list the nodes (such as n1,n2,n3)"
        )
    return Credentials(secret=secret, tls=tls, authorize=names)


def _read_secret_or_tls(
    environment: Mapping[str, str],
) -> tuple[list[bytes] | None, MutualTLS | None]:
    secret_file, tls = (environment.get(name, "").strip() for name in ("SECRET_FILE", "RAFT_TLS"))
    if secret_file and tls:
        raise InvalidConfigError(
            "SECRET_FILE and RAFT_TLS are both set: set only one of them, and use the same"
            " one on all servers"
        )
    return (
        _read_secrets(secret_file) if secret_file else None,
        _read_certificates(Path(tls)) if tls else None,
    )


def prepare_metrics(
    environment: Mapping[str, str], own: ServerID
) -> tuple[Config | None, Callable[[], None]]:
    """Return a `Config` with a Prometheus sink, and a function that starts the metrics server.

    If RAFT_METRICS is unset, return None and a function that does nothing.
    """
    address = read_address(environment, "RAFT_METRICS")
    if not address:
        return None, lambda: None
    try:
        from prometheus_client import start_http_server

        from raft.prometheus import PrometheusSink
    except ImportError as error:
        raise InvalidConfigError(
            f"RAFT_METRICS is set, but the Prometheus client cannot be imported: {error}."
            " Install it with: pip install 'raft-threads[prometheus]'"
        ) from None
    sink, (host, port) = PrometheusSink(own), split_address(address)

    def serve() -> None:
        try:
            start_http_server(port, addr=host, registry=sink.registry)
        except OSError as error:
            raise InvalidConfigError(
                f"RAFT_METRICS: cannot listen at {address}: {error}. Choose an address that is"
                " not in use"
            ) from error

    return Config(local_id=own, metrics=sink), serve


def _read_secrets(listed: str) -> list[bytes]:
    """Read one secret from each file in a comma-separated list. The first is used for dialing.

    Each secret needs its own file, because a long or binary secret may contain newlines.
    """
    secrets = []
    for path in [listed] if os.path.exists(listed) else _split(listed):
        secrets.append(Path(path).read_bytes())
        warn_if_secret_exposed(path, "secret")
    return secrets


def _read_certificates(folder: Path) -> MutualTLS:
    """Load a server's TLS files from a directory created by `raft certificates`."""
    files = folder / "server.crt", folder / "server.key", folder / "authority.crt"
    if missing := [path.name for path in files if not path.exists()]:
        raise InvalidConfigError(
            f"the RAFT_TLS directory {folder} is missing {', '.join(missing)}: see `raft help"
            " transports`"
        )
    revoked = folder / "revoked.crl"
    return MutualTLS.from_files(*files, revoked=revoked if os.path.lexists(revoked) else None)


def read_address(environment: Mapping[str, str], name: str) -> str:
    """Return the validated HOST:PORT in an environment variable, or "" if it is unset."""
    address = environment.get(name, "").strip()
    try:
        if not address or all(split_address(address)):
            return address
    except ValueError:
        pass
    raise InvalidConfigError(f"{name} must be HOST:PORT, for example 0.0.0.0:7000, not {address!r}")


def _split(listed: str) -> list[str]:
    return [each.strip() for each in listed.split(",") if each.strip()]
