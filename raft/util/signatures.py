"""Reads the signatures of the user's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(
    function: Callable[..., object], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Return a signature with its annotations as text.

    Evaluating them could start a lazy import, or fail on a name that only a type checker imports.
    """
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING
    )
