"""Call a method of the `Admin` service in `app.proto`, passing its request fields in order.

    python -m examples.grpc_app.admin 127.0.0.1:5001 GetStats
    python -m examples.grpc_app.admin 127.0.0.1:5001,127.0.0.1:5002 AddVoter n4 127.0.0.1:7004

If several addresses are given, the request goes to the leader.
"""

import sys

import grpc
from google.protobuf.json_format import MessageToJson

from examples.grpc_app.rpc import connect, find_method

_RPC_TIMEOUT = 30.0


def main(arguments: list[str]) -> str:
    """Make the RPC and return its response as JSON. Exit the process if the RPC fails."""
    if len(arguments) < 2:
        sys.exit(__doc__)
    addresses, name, *values = arguments
    with connect(addresses.split(",")) as channel:
        try:
            request, call = find_method(channel, "Admin", name)
        except KeyError:
            sys.exit(f"unknown method {name}: see the Admin service in app.proto")
        fields = [field.name for field in request.DESCRIPTOR.fields]
        if len(values) > len(fields):
            sys.exit(f"too many arguments; {name} takes: {' '.join(fields) or 'nothing'}")
        try:
            answer = call(
                request(**dict(zip(fields, values, strict=False))),
                timeout=_RPC_TIMEOUT,
                wait_for_ready=True,
            )
        except grpc.RpcError as error:
            sys.exit(f"{error.code().name}: {error.details()}")
    return str(MessageToJson(answer))


if __name__ == "__main__":
    print(main(sys.argv[1:]))
