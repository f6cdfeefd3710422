"""A client that increments the counter continuously, and retries when servers fail.

    python -m examples.grpc_app.hammer 127.0.0.1:5001 127.0.0.1:5002 127.0.0.1:5003

If this is the only client, `total` equals `counted`, which shows that no increment was lost or
applied twice.
"""

import signal
import sys
import threading
import time
import uuid

import grpc

from examples.grpc_app.rpc import connect, find_method

_REPORT_INTERVAL = 1.0
_RPC_TIMEOUT = 5.0
_RETRY_DELAY = 0.1
_RETRYABLE_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.CANCELLED,
)


def main(addresses: list[str]) -> None:
    """Increment the counter until SIGINT. A second SIGINT interrupts a pending call."""
    stopping, pause = threading.Event(), threading.Event()

    def stop(*_: object) -> None:
        stopping.set()
        signal.signal(signal.SIGINT, signal.default_int_handler)

    signal.signal(signal.SIGINT, stop)
    counted = retries = total = 0
    reported = time.monotonic()
    with connect(addresses) as channel:
        operation, count = find_method(channel, "Counter", "Count")
        while not stopping.is_set():
            request = operation(id=str(uuid.uuid4()))
            while True:
                try:
                    total = count(request, timeout=_RPC_TIMEOUT, wait_for_ready=True).count
                    break
                except grpc.RpcError as error:
                    if error.code() not in _RETRYABLE_CODES:
                        raise
                    # The increment may have been applied. Retrying with the same id is safe.
                    retries += 1
                    pause.wait(_RETRY_DELAY)
            counted += 1
            if time.monotonic() > reported + _REPORT_INTERVAL:
                reported = time.monotonic()
                print(f"counted={counted} total={total} retries={retries}", flush=True)
    print(f"counted={counted} total={total} retries={retries}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
