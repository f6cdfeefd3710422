"""Stand-ins, which take the place of objects that could not be recorded, such as HTTP responses.

A replay may print or log a stand-in, and read the few facts that were recorded about the object.
Any other use stops the run with a `StepError`, because the replay cannot know the answer.

A caught exception keeps its class, cause, text, and those attributes that are data. The others
become stand-ins. So `error.response.status_code` works, but `error.response.json()` raises, and
never gives a string in its place.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn


class KnownFacts(NamedTuple):
    """The text and attributes that were kept of an object that could not be recorded."""

    text: str
    """The result of `str`, possibly truncated."""
    representation: str
    """The result of `repr`, possibly truncated."""
    is_true: bool | None
    """The result of `bool`, or None if that raised."""
    attributes: dict[str, Any]
    """The public attributes that hold numbers, flags or None."""
    prefix: str | bytes | None
    """The beginning of a string that was too long."""


class StandIn:
    """The base class of stand-ins. Each one has a subclass that is named like the real class."""

    __slots__ = ()
    _known_facts: KnownFacts
    _real_class: type
    _refuse_use: Callable[[str], NoReturn]

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Make `isinstance` answer as it did for the real object."""
        return self._real_class

    def __str__(self) -> str:
        return self._known_facts.text

    def __repr__(self) -> str:
        return self._known_facts.representation

    def __format__(self, spec: str) -> str:
        try:
            return format(self._known_facts.text, spec)
        except ValueError:
            self._refuse_use(f"the format {spec!r}")

    def __bool__(self) -> bool:
        if self._known_facts.is_true is None:
            self._refuse_use("__bool__")
        return self._known_facts.is_true

    def __eq__(self, other: object) -> bool:
        if other is not None and other is not self:
            self._refuse_use("__eq__")
        return other is self

    def __hash__(self) -> int:
        self._refuse_use("__hash__")

    def __copy__(self) -> StandIn:
        return self

    def __deepcopy__(self, _memo: object) -> StandIn:
        return self

    def __getattr__(self, name: str) -> Any:
        if name in self._known_facts.attributes:
            return self._known_facts.attributes[name]
        # Libraries probe for special names, as in `hasattr(value, "__html__")`.
        if name.startswith("__") and name != "__dict__":
            raise AttributeError(name)
        self._refuse_use(name)

    def __getitem__(self, key: Any) -> Any:
        prefix = self._known_facts.prefix
        is_range = type(key) is slice and key.step is None and key.stop is not None
        if prefix is not None and is_range and 0 <= (key.start or 0) <= key.stop <= len(prefix):
            return prefix[key]
        self._refuse_use("__getitem__")

    def __contains__(self, part: Any) -> bool:
        prefix = self._known_facts.prefix
        if prefix is None or part not in prefix:
            self._refuse_use("__contains__")
        return True


def _refusing_method(name: str) -> Callable[..., NoReturn]:
    def method(self: StandIn, /, *_args: Any, **_named: Any) -> NoReturn:
        self._refuse_use(name)

    return method


# Python looks special methods up on the class, so `__getattr__` does not see them.
_OPERATORS = "add sub mul truediv floordiv mod pow and or xor lshift rshift matmul"
_PROTOCOLS = (
    "call len iter next reversed setitem delitem setattr delattr lt le gt ge neg pos abs invert"
    " int float index round bytes buffer fspath enter exit"
)
for _name in (*_PROTOCOLS.split(), *(side + op for op in _OPERATORS.split() for side in ("", "r"))):
    setattr(StandIn, f"__{_name}__", _refusing_method(f"__{_name}__"))


def make_stand_in(
    name: str, real_class: type, facts: KnownFacts, refuse: Callable[[str], NoReturn]
) -> StandIn:
    """Return a stand-in for an object whose class is called `name`.

    `real_class` is that class or its nearest imported base. `refuse` gets the name of the attribute
    or special method that was used, and must raise.
    """
    members = {
        "__slots__": (),
        "_known_facts": facts,
        "_real_class": real_class,
        "_refuse_use": staticmethod(refuse),
    }
    stand_in: StandIn = type(name, (StandIn,), members)()
    return stand_in
