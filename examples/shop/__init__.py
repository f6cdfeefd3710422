"""A shop on a replicated SQLite database, with Flask on three hosts: `python -m examples.shop`."""
