"""Compare durable functions with Celery and DBOS: `make bench NAME=tasks`.

In a *round*, every system has one *turn*: new servers, new worker processes, and one producer
process that measures the workloads. benchmarks/README.md describes the method and the settings.
"""
