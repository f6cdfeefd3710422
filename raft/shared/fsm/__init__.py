"""The replicated state machine behind locks, dicts and durable functions."""
