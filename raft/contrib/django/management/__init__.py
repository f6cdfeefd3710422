"""Django management commands provided by this app."""
