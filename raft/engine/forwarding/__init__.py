"""Forwarding commands and reads from a follower to the leader."""
