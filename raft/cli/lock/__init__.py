"""The `raft lock` command, which runs another command while it holds a distributed lock."""
