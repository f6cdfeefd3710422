"""Bootstrapping: validates the first configuration of a cluster and writes it to the stores."""

import hashlib
from collections.abc import Callable

from raft.codec import encode_configuration
from raft.consensus.core import Core
from raft.consensus.state import CLUSTER_ID_KEY, HardState
from raft.errors import (
    CantBootstrapError,
    InvalidConfigurationError,
    NotVoterError,
)
from raft.interfaces import LogStore, SnapshotStore, StableStore, WithAddressCheck
from raft.runtime import Runtime
from raft.types import (
    Configuration,
    Log,
    LogType,
    ServerAddress,
    ServerID,
    check_address,
    check_configuration,
)

FIRST_INDEX = 1
FIRST_TERM = 1
BOOTSTRAP_ADVICE = (
    "Bootstrap at the first start only: `if not has_existing_state(logs, stable, snapshots)`. To"
    " change the members, use `add_voter` and `remove_server`. If a majority of the servers is"
    " lost, stop this node and call `recover_cluster`"
)


def has_existing_state(logs: LogStore, stable: StableStore, snapshots: SnapshotStore) -> bool:
    """Return True if the stores contain a term, a log entry or a snapshot."""
    return bool(HardState.load(stable).term or logs.last_index() or snapshots.list())


def check_bootstrap(configuration: Configuration) -> None:
    """Raise `InvalidConfigurationError` if `configuration` is not valid for a new cluster."""
    try:
        check_configuration(configuration)
    except ValueError as exc:
        raise InvalidConfigurationError(str(exc)) from exc
    _check_addresses(configuration, check_address)


def check_offline_bootstrap(configuration: Configuration, local_id: ServerID) -> None:
    """Validate `configuration` as `check_bootstrap` does, and require it to include `local_id`."""
    check_bootstrap(configuration)
    if configuration.server(local_id) is None:
        raise InvalidConfigurationError(
            f"the local server {local_id} is not in {configuration}: pass the full configuration"
            " to every server, and set Config.local_id to one of its ids. Note that"
            " read_peers_json uses the addresses as ids, and read_config_json reads ids"
        )


def is_already_bootstrapped(
    stored: Configuration,
    stored_id: str | None,
    configuration: Configuration,
    cluster_id: str | None,
) -> bool:
    """Return True if the stored configuration and cluster id match a bootstrap request.

    This happens when another server was bootstrapped first and has already replicated its
    configuration. A missing cluster id on either side matches any id.
    """
    has_id = not cluster_id or stored_id is None or stored_id == cluster_id
    return has_id and set(stored.servers) == set(configuration.servers)


def choose_cluster_id(runtime: Runtime, configuration: Configuration, given: str | None) -> str:
    """Return the id for a new cluster: `given` if it is set, and otherwise a generated one.

    A single server picks a random id. Several servers that are bootstrapped separately must agree
    on the id, so they derive it from the configuration.
    """
    if given:
        return given
    if len(configuration.servers) == 1:
        return runtime.random_bytes(16).hex()
    in_order = Configuration(sorted(configuration.servers, key=lambda server: server.id))
    return hashlib.sha256(encode_configuration(in_order)).hexdigest()[:32]


def write_initial_state(
    logs: LogStore,
    stable: StableStore,
    configuration: Configuration,
    cluster_id: str,
    hard_state: HardState = HardState(FIRST_TERM),  # noqa: B008 - `HardState` is immutable
) -> None:
    """Durably write the cluster id, the first log entry and the term, in that order.

    An uninitialized server may already have voted; pass its `hard_state` to preserve that vote. A
    crash between the writes leaves either an empty log or a complete configuration. If the term is
    missing, startup recovers it from the last log entry.
    """
    stable.set(CLUSTER_ID_KEY, cluster_id.encode())
    data = encode_configuration(configuration)
    logs.store_log(Log(FIRST_INDEX, FIRST_TERM, LogType.CONFIGURATION, data).sealed())
    hard_state.save(stable)


def bootstrap_running_node(
    core: Core, configuration: Configuration, cluster_id: str | None
) -> None:
    """Bootstrap a running node, which must be uninitialized and a voter in `configuration`.

    Do nothing if the node already has this configuration.
    """
    check_bootstrap(configuration)
    if isinstance(core.transport, WithAddressCheck):
        _check_addresses(configuration, core.transport.check_address)
    if not configuration.has_vote(core.local_id):
        raise NotVoterError(f"{core.local_id} is not a voter in {configuration}")
    if is_already_bootstrapped(core.membership.latest, core.cluster_id, configuration, cluster_id):
        return
    chosen = choose_cluster_id(core.runtime, configuration, cluster_id)
    is_blank = not core.raft_log.last_index() and core.corruption.is_intact()
    if not is_blank or core.cluster_id not in (None, chosen):
        raise CantBootstrapError(
            "bootstrap only works on new clusters: this node already has state for cluster"
            f" {core.cluster_id} with {core.membership.latest}. {BOOTSTRAP_ADVICE}"
        )
    # Keep any existing term and vote: a server that was bootstrapped earlier may already have
    # requested this node's vote.
    hard_state = core.hard_state if core.hard_state.term else HardState(FIRST_TERM)

    def action() -> None:
        write_initial_state(core.log_store, core.stable, configuration, chosen, hard_state)
        core.raft_log.reload()

    core.write("bootstrap", action)
    core.publish_cluster_id(chosen)
    core.publish_hard_state(hard_state)
    core.membership.append(FIRST_INDEX, configuration)
    core.publish_log()
    core.logger.info("bootstrapped configuration=%s", configuration)


def _check_addresses(configuration: Configuration, check: Callable[[ServerAddress], None]) -> None:
    if len(configuration.servers) == 1:
        # No peer connects to a sole server. `Raft.add_voter` checks its address when a second
        # server is added.
        return
    for server in configuration.servers:
        try:
            check(server.address)
        except ValueError as exc:
            raise InvalidConfigurationError(
                f"the address of {server.id} is invalid: {exc}"
            ) from exc
