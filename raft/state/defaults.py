"""Checks the defaults of fields, and describes them for the second line of a snapshot.

Each server computes defaults by itself, so they must be the same everywhere.
"""

from dataclasses import MISSING, Field
from typing import Any

from raft.state.reader import Defaults
from raft.state.schema import DefinitionError, Schema, default_of, is_constant
from raft.state.search import check_storable
from raft.state.values import CONTAINERS, check_not_from_clock
from raft.state.writer import Writer, to_json


def describe_defaults(schema: Schema) -> Defaults:
    """Return the defaults of all dataclasses. Raise `DefinitionError` for an unsafe one."""
    defaults: Defaults = {}
    for kind, fields in schema.fields.items():
        texts = defaults["" if kind is schema.root else kind.__name__] = {}
        for name, field in fields.items():
            try:
                if (value := default_of(field)) is not MISSING:
                    texts[name] = _describe(schema, field, value)
            except TypeError as error:
                raise DefinitionError(f"the default of {kind.__name__}.{name}: {error}") from None
    return defaults


def _describe(schema: Schema, field: Field[Any], value: object) -> str:
    again = default_of(field)
    text, other_text = (to_json(Writer(schema).tree(each)) for each in (value, again))
    # Two calls of `date.today` agree. But a scalar needs a function only if it can vary.
    is_scalar = type(value) not in (*schema.fields, *CONTAINERS.values())
    if text != other_text or (is_scalar and field.default_factory not in (MISSING, type(value))):
        raise TypeError(
            "its factory may give each server another value. Write a fixed value after `=`, without"
            " default_factory. Set an id or a time in the command: from an argument, a counter or"
            " `self.now`"
        )
    check_not_from_clock(value)
    if _mutable_ids(schema, value) & _mutable_ids(schema, again):
        raise TypeError(
            "all objects would share a mutable value, but only until a restart. Use a"
            " default_factory that builds a new one, as with copy.deepcopy"
        )
    return text


def _mutable_ids(schema: Schema, value: object) -> set[int]:
    return {id(each) for each in check_storable(schema, value, "") if not is_constant(each)}
