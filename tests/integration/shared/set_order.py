"""Lets a test choose the iteration order of a set."""


class Name(str):
    """A string whose place in a set a test can change."""

    __slots__ = ()
    order = "abcd"

    def __hash__(self):
        return Name.order.index(self)
