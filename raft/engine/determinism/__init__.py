"""Detects servers whose results or states differ, and replays that change a result."""
