"""A replicated key-value service. Each process runs one Raft node and a Flask application.

This is a demo for loopback use only: peers communicate without TLS, and any client that can reach
the HTTP port can read and write all keys. Only membership changes require a token.
"""
