"""Values that a view can get from JSON, a form, a URL or a header."""

import json
import random
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, NamedTuple

_PIECES = (
    *(
        "",
        "tea",
        " ",
        "\0",
        "\n",
        "\x1b[2J",
        '"',
        "\\",
        "/",
        "~0",
        "%00",
        "'; --",
        "{",
        "[",
        "$ref",
    ),
    *("\xff", "\u202e", "\ufeff", "\uffff", "\U0001f375", "\ud83d", "\udc00", "\udcff", "\\ud800"),
)
_SCALARS = (
    *(None, True, False, 0, -1, 2**63 - 1, 2**63, -(2**63) - 1, 2**64, 10**400),
    *(0.1, -0.0, 5e-324, 1e308, float("inf"), float("nan")),
)
# The limits are 30 levels for a snapshot's line, 100 for arguments, and 400 for the decoder.
_DEPTHS = (31, 98, 99, 100, 131, 397, 398, 399, 400, 401, 450, 5000)


class Sample(NamedTuple):
    name: str
    value: Any
    text: str  # as JSON


def nested(depth: int) -> Sample:
    value: Any = 0
    for _ in range(depth):
        value = [value]
    return Sample(f"{depth} levels", value, "[" * depth + "0" + "]" * depth)


def _decimal(text: str) -> Sample:
    return Sample(f"the decimal {text:.20} of {len(text)} characters", Decimal(text), text)


def _text(rng: random.Random) -> str:
    return "".join(rng.choices(_PIECES, k=rng.randrange(3)))


def _document(rng: random.Random, room: int) -> Any:
    match rng.randrange(4 if room else 2):
        case 0:
            return _text(rng)
        case 1:
            return rng.choice(_SCALARS)
        case 2:
            return [_document(rng, room - 1) for _ in range(rng.randrange(4))]
    return {_text(rng): _document(rng, room - 1) for _ in range(rng.randrange(4))}


def troublesome(seed: int, count: int) -> Iterator[Sample]:
    """Yield the values near each limit, and `count` random documents."""
    yield from map(nested, _DEPTHS)
    yield from map(_decimal, ("1.10", "1E+999999", "0." + "7" * 4000, "0." + "7" * 50_000))
    rng = random.Random(seed)
    for document in ("tea \ud83d", {"\ud83d": 1}, *(_document(rng, 3) for _ in range(count))):
        text = json.dumps(document)
        yield Sample(text[:200], json.loads(text), text)


def oversized() -> Iterator[Sample]:
    """Yield values that are far beyond the limits."""
    yield from map(nested, (30_000, 500_000))
    yield _decimal("0." + "7" * 2_000_000)
    text = "x" * (40 << 20)
    yield Sample("40 MiB of text", text, f'"{text}"')
