"""Contains the `manage.py raft` management command."""
