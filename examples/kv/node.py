"""Run one node of the key-value service: `python -m examples.kv.node --help`."""

import argparse
import hashlib
import http.client
import json
import logging
import os
import queue
import random
import secrets
import signal
import sys
import threading
import time
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from waitress import create_server

from examples.kv.machine import KVMachine, encode_member
from examples.kv.service import create_app
from raft import (
    Config,
    Configuration,
    Raft,
    RaftError,
    Server,
    has_existing_state,
    read_config_json,
    recover_cluster,
)
from raft.snapshots import FileSnapshotStore
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore

LEADER_WAIT = 2.0  # seconds for which an empty founder listens for an existing leader
RETRY_DELAY = 0.2

_log = logging.getLogger("kv")


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.kv.node",
        description="Run one node of a replicated key-value service.",
    )
    parser.add_argument("--id", required=True, help="permanent, unique id of this node")
    parser.add_argument("--raft", required=True, metavar="HOST:PORT", help="address for the peers")
    parser.add_argument("--http", required=True, metavar="HOST:PORT", help="address for clients")
    parser.add_argument("--data", required=True, type=Path, help="folder for log and snapshots")
    parser.add_argument(
        "--token-file",
        type=Path,
        help="file with the token that authorizes joins, the same for all nodes; created if"
        " missing (default: kv-token next to the --data directory)",
    )
    parser.add_argument(
        "--bootstrap",
        action="store_true",
        help="create a new cluster (first node only), unless a node in --join has one",
    )
    parser.add_argument(
        "--join", nargs="+", default=[], metavar="HOST:PORT", help="HTTP addresses of other nodes"
    )
    parser.add_argument("--nonvoter", action="store_true", help="join as a read replica")
    parser.add_argument("--verbose", action="store_true", help="log Raft events at INFO level")
    return parser.parse_args(arguments)


def bootstrap(node: Raft, options: argparse.Namespace) -> None:
    """Create the cluster, unless it exists already: a replaced disk looks like a first start."""
    unknown = set(options.join) - {options.http}
    while True:
        with suppress(TimeoutError):
            node.wait_for_leader(LEADER_WAIT)
            return
        for address in sorted(unknown):
            try:
                with urllib.request.urlopen(f"http://{address}/status", timeout=5) as response:
                    if json.load(response)["servers"]:
                        return
                unknown.remove(address)
            except (OSError, ValueError, http.client.HTTPException) as error:
                _log.warning("cannot bootstrap until %s responds error=%s", address, error)
        if not unknown:
            node.bootstrap_cluster(Configuration([Server(options.id, options.raft)])).result()
            return


def recover(config: Config, store: SQLiteStore, snapshots: FileSnapshotStore, peers: Path) -> None:
    """Replace the members with those in `peers`, after a majority was lost."""
    recover_cluster(config, KVMachine(), store, store, snapshots, read_config_json(peers))
    peers.replace(peers.with_suffix(".info"))
    folder = os.open(peers.parent, os.O_RDONLY)
    os.fsync(folder)  # if a power failure undid the rename, the next start would recover again
    os.close(folder)


def leader_loop(
    node: Raft, machine: KVMachine, options: argparse.Namespace, leadership: queue.Queue[bool]
) -> None:
    """On gaining leadership, correct the HTTP addresses to which clients are redirected."""
    while True:
        is_leader = leadership.get()
        while is_leader and leadership.empty():
            try:
                node.barrier().result()  # the state may still lack commands of earlier leaders
                if machine.members().get(options.id) != options.http:
                    node.apply(encode_member(options.id, options.http)).result()
                for node_id in machine.members():  # a recovery leaves those of lost nodes behind
                    if node.get_configuration().result().server(node_id) is None:
                        node.apply(encode_member(node_id, None)).result()
                break
            except RaftError as error:
                _log.info("failed to correct the addresses error=%s", error)
                time.sleep(RETRY_DELAY)


def announce(node: Raft, machine: KVMachine, options: argparse.Namespace) -> None:
    """Send `/join` requests until the cluster has this node and its HTTP address."""
    voter = not options.nonvoter
    body = {"id": options.id, "raft": options.raft, "http": options.http, "voter": voter}
    while True:
        try:
            members, (_, leader_id) = machine.members(), node.leader_with_id()
            needs_vote = voter and not node.get_configuration().result().has_vote(options.id)
            if needs_vote or members.get(options.id) != options.http:
                address = members.get(leader_id) or random.choice(options.join or [""])
                post_join(address, body, read_token(options))
            return
        except (RaftError, OSError, ValueError, http.client.HTTPException) as error:
            _log.info("failed to register with the cluster, retrying error=%s", error)
            time.sleep(RETRY_DELAY)


def read_token(options: argparse.Namespace) -> str:
    """Return the cluster's membership token, generating the token file if it does not exist."""
    path: Path = options.token_file or options.data.resolve().parent / "kv-token"
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return path.read_text().strip()
    with os.fdopen(descriptor, "w") as file:
        file.write(token := secrets.token_hex(16))
    return token


def post_join(address: str | None, body: dict[str, Any], token: str) -> None:
    """Ask a member to add this node to the cluster, following redirects to the leader."""
    for _ in range(3):
        if not address:
            raise ValueError("no cluster member is known: start with --bootstrap or --join")
        request = urllib.request.Request(
            f"http://{address}/join",
            data=json.dumps(body).encode(),
            headers={"Content-Type": "application/json", "Authorization": f"Bearer {token}"},
        )
        try:
            urllib.request.urlopen(request, timeout=35).close()
            return
        except urllib.error.HTTPError as error:
            answer = json.loads(error.read() or b"{}")
            if error.code == 401:
                _log.warning("%s refuses this node's token: give all nodes one token file", address)
            if error.code != 421:
                raise ValueError(answer.get("error", str(error))) from error
            address = answer["leader"]["http"]
    raise ValueError("too many redirects")


def main(arguments: list[str] | None = None) -> int:
    """Run the node until SIGTERM or SIGINT."""

    def stop(number: int, frame: FrameType | None) -> None:
        raise SystemExit(0)

    # Set the handlers first, so that the node also stops cleanly while it is starting.
    signal.signal(signal.SIGTERM, stop)
    signal.signal(signal.SIGINT, stop)
    options = parse_arguments(arguments)
    logging.basicConfig(
        level=logging.INFO if options.verbose else logging.WARNING,
        format=f"%(asctime)s {options.id} %(message)s",
    )
    options.data.mkdir(mode=0o700, parents=True, exist_ok=True)
    token = read_token(options)
    machine, leadership = KVMachine(), queue.Queue[bool]()
    config = Config(local_id=options.id, notify_ch=leadership)
    with SQLiteStore(options.data / "raft.db") as store:
        snapshots = FileSnapshotStore(options.data, retain=2)
        if (peers := options.data / "peers.json").exists():
            recover(config, store, snapshots, peers)
        is_new = not has_existing_state(store, store, snapshots)
        # The token lets a node join, so it also serves to encrypt the traffic between nodes.
        transport = TCPTransport(options.raft, secret=hashlib.sha256(token.encode()).digest())
        with Raft(config, machine, store, store, snapshots, transport) as node:
            if options.bootstrap and is_new:
                bootstrap(node, options)
            common = node, machine, options
            threading.Thread(target=leader_loop, args=(*common, leadership), daemon=True).start()
            threading.Thread(target=announce, args=common, daemon=True).start()
            serve(node, machine, options.http, token)
    return 0


def serve(node: Raft, machine: KVMachine, address: str, token: str) -> None:
    """Serve HTTP until SIGTERM or SIGINT."""
    host, _, port = address.rpartition(":")
    server = create_server(create_app(node, machine, token), host=host, port=int(port), threads=8)
    try:
        server.run()
    except SystemExit:
        pass
    finally:
        server.close()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (RaftError, OSError) as error:
        sys.exit(f"the node cannot run: {error}")
