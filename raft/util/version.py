"""The library's version, in a module that every layer may import."""

__version__ = "0.10.0.dev0"
