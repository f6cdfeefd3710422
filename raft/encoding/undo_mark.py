"""The mark with which a dataclass's command says that an exception undoes it.

A stored command without the mark keeps the changes that it made before it raised.
"""

import re

UNDO_MARK = b"!"  # before the arguments, as in `@buy !{"item":"tea"}`
_MARKED_HEAD = re.compile(rb"\A(@\S+ )!(?=\{)")


def without_undo_mark(command: bytes) -> bytes:
    """Return a command as versions before 0.10.0 have stored it."""
    return _MARKED_HEAD.sub(rb"\1", command)
