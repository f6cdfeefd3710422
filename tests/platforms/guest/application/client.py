"""`client.py write` prints the outcome of one write after another. `read` prints the state."""

import json
import sys
import time
import uuid

import raft

TIMEOUT = 120
INTERVAL = 0.25


def write(client):
    print(flush=True)  # a power cut may have interrupted the ledger's last line
    while True:
        try:
            outcome = client.call(uuid.uuid4().hex.encode(), TIMEOUT)
        except raft.RaftError as error:
            outcome = {"error": repr(error)}
        print(json.dumps(outcome), flush=True)
        time.sleep(INTERVAL)


def read(client):
    print(json.dumps(client.query(b"", TIMEOUT)))


if __name__ == "__main__":
    with raft.RaftClient() as client:
        {"write": write, "read": read}[sys.argv[1]](client)
