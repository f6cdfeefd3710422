"""The lifecycle of a node: bootstrap, assembly, startup, shutdown and cluster recovery."""
