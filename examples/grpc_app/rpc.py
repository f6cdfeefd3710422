"""Helpers to serve and call the services in `app.proto`, using only its generated messages."""

import json
import re
from collections.abc import Callable, Sequence
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from examples.grpc_app.app_pb2 import DESCRIPTOR
from raft import NotAppliedError, OutcomeUnknownError, RaftError

COUNTER = "example.Counter"
"""The counter's service name. Its health status is SERVING only on the leader."""

_LEADER_ROUTING_CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "healthCheckConfig": {"serviceName": COUNTER},
}
_STATUS_CODES = (
    (ValueError, grpc.StatusCode.INVALID_ARGUMENT),  # a retry cannot succeed
    (NotAppliedError, grpc.StatusCode.UNAVAILABLE),  # nothing changed, so a retry is safe
    (OutcomeUnknownError, grpc.StatusCode.UNKNOWN),  # check the state before retrying
    (RaftError, grpc.StatusCode.FAILED_PRECONDITION),
)


def make_handler(service: object) -> grpc.GenericRpcHandler:
    """Return a gRPC handler that dispatches RPCs to `service`, e.g. `CountUp` to `count_up`.

    A `RaftError` raised by a method is converted to a gRPC status with the same message.
    """
    descriptor = DESCRIPTOR.services_by_name[type(service).__name__]

    def serve(method: Callable[[Any], Any]) -> Callable[[Any, grpc.ServicerContext], Any]:
        def answer(request: Any, context: grpc.ServicerContext) -> Any:
            try:
                return method(request)
            except RaftError as error:
                code = next(code for kind, code in _STATUS_CODES if isinstance(error, kind))
                context.abort(code, str(error))

        return answer

    handlers = {
        method.name: grpc.unary_unary_rpc_method_handler(
            serve(getattr(service, re.sub(r"(?<=.)([A-Z])", r"_\1", method.name).lower())),
            GetMessageClass(method.input_type).FromString,
            GetMessageClass(method.output_type).SerializeToString,
        )
        for method in descriptor.methods
    }
    return grpc.method_handlers_generic_handler(descriptor.full_name, handlers)


def find_method(channel: grpc.Channel, service: str, name: str) -> tuple[type[Any], Any]:
    """Return an RPC's request class and a callable stub. Raises `KeyError` for an unknown RPC."""
    descriptor = DESCRIPTOR.services_by_name[service]
    method = descriptor.methods_by_name[name]
    request = GetMessageClass(method.input_type)
    call = channel.unary_unary(
        f"/{descriptor.full_name}/{name}",
        request.SerializeToString,
        GetMessageClass(method.output_type).FromString,
    )
    return request, call


def connect(addresses: Sequence[str]) -> grpc.Channel:
    """Return a channel to one server or, given several addresses, to the current leader.

    gRPC tracks the leader by watching the health of `COUNTER` on every server. Calls made with
    `wait_for_ready` block while there is no leader. The addresses must be IPv4.
    """
    options: list[tuple[str, object]] = [
        ("grpc.enable_http_proxy", 0),  # ignore HTTP proxies set in the environment
        ("grpc.max_reconnect_backoff_ms", 1000),  # reconnect quickly to a restarted server
    ]
    if len(addresses) > 1:
        options.append(("grpc.service_config", json.dumps(_LEADER_ROUTING_CONFIG)))
    return grpc.insecure_channel("ipv4:" + ",".join(addresses), options)
