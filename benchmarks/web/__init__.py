"""Compare a web worker's reads and writes with etcd, Postgres and Redis: `make bench NAME=web`.

In a *round*, every system has one *turn*: three new servers, and caller processes that run the
loads. benchmarks/README.md describes the method and the settings.
"""
