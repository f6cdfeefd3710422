"""A gRPC counter service on three servers that also replicate over gRPC.

Run it with `python -m examples.grpc_app`.
"""
