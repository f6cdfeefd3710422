"""Runs and repairs this host's node as its variables describe it, for commands and for scripts."""
