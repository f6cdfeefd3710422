"""Texts, names and pickles that released versions depend on."""
