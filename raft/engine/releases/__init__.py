"""Releases: each command is applied by one version of the application's code only."""
