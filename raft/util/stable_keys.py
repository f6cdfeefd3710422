"""Reads a key of a stable store, whichever way the store reports that it is missing."""

from collections.abc import Callable

from raft.errors import KeyNotFoundError


def read_key[T](get: Callable[[bytes], T], key: bytes) -> T | None:
    """Return `get(key)`, or None if the key is missing or its value is empty.

    In hashicorp/raft, a store returns an empty value or an error with the text "not found".
    """
    try:
        return get(key) or None
    except Exception as error:
        if isinstance(error, KeyNotFoundError) or error.args == ("not found",):
            return None
        if isinstance(error, LookupError):
            error.add_note("For a missing key, a stable store must raise KeyNotFoundError.")
        raise
