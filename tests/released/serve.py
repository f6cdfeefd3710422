"""Run `raft serve`, and resolve the host names in ADDRESSES, which is a JSON object."""

import json
import os
import socket
import sys
from typing import Any

from raft.cli.main import main

_getaddrinfo = socket.getaddrinfo


def _resolve(host: str, *arguments: Any, **options: Any) -> Any:
    return _getaddrinfo(json.loads(os.environ["ADDRESSES"]).get(host, host), *arguments, **options)


if __name__ == "__main__":
    socket.getaddrinfo = _resolve
    sys.exit(main(["serve"]))
