"""The check behind RAFT_TEST_REPLAY: records a test's commands, and applies them to new machines.

`recording` watches the test's node, and `replicas` replays what it saw. `traces` knows which code a
command ran, and `fields` compares the attributes of machines.
"""
