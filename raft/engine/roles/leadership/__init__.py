"""The components that a leader creates when it is elected and drops when it steps down."""
