"""The `raft` command-line tool for operators. The entry point is `raft.cli.main`."""
