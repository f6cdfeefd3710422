"""One module for each system. Only workers and producers import them, in the system's Python."""
