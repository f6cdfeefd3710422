"""Integrations with web frameworks, caches, rate limiters, monitoring systems and pytest.

Each module imports the third-party package that it integrates. The rest of the library does not
depend on those packages.
"""
