"""Measures how a cluster behaves while it is offered more than its capacity, and afterwards."""
