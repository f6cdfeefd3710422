"""The generator behind `db.random`, and SQL's `random` and `randomblob`.

A secret seed alone would not do: some hundred outputs of Python's own generator reveal all others,
and one command may make tokens for many users. Stored logs rely on these exact values.
"""

from hashlib import shake_256
from random import Random
from typing import Any


class KeyedRandom(Random):
    """Draws each value from SHAKE-256 of its seed and the number of the draw."""

    def seed(self, a: object = None, version: int = 2) -> None:
        self._key, self._draws, self.gauss_next = repr(a), 0, None

    def getstate(self) -> tuple[Any, ...]:
        return self._key, self._draws, self.gauss_next

    def setstate(self, state: tuple[Any, ...]) -> None:
        self._key, self._draws, self.gauss_next = state

    def randbytes(self, n: int) -> bytes:
        self._draws += 1
        return shake_256(f"{self._key} {self._draws}".encode()).digest(n)

    def getrandbits(self, k: int, /) -> int:
        if k < 0:
            raise ValueError("the number of bits must not be negative")
        return int.from_bytes(self.randbytes((k + 7) // 8)) >> (-k % 8)

    def random(self) -> float:
        return self.getrandbits(53) / 2**53
