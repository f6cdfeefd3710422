"""Keeps an overloaded cluster useful, by letting requests wait outside the log."""
