"""
The random numbers of a simulation, all derived from a single seed, so that a run can be repeated exactly.

Each purpose, such as network delays or faults, has its own named *stream* of numbers. Removing one fault or client
therefore does not change the numbers that the others receive. This makes it possible to shrink a failing run, by
removing its parts one at a time while it still fails. A stream depends only on the seed and its own name, not on
`PYTHONHASHSEED` or on the order in which streams are requested.

Every number is recorded, so that `Choices.digest` can show whether two runs were identical.
"""

from __future__ import annotations

import math
import random
from array import array
from collections.abc import Sequence
from hashlib import blake2b
from typing import TypeVar

__all__ = ["Choices", "RandomStream"]

T = TypeVar("T")


class RandomStream:
    """A random number generator for a single purpose. Every draw is recorded in `drawn` as a float between 0 and 1."""

    __slots__ = ("_append", "_next", "drawn")

    def __init__(self, seed: int, name: str) -> None:
        digest = blake2b(b"%d:%s" % (seed, name.encode()), digest_size=16).digest()
        self._next = random.Random(int.from_bytes(digest, "big")).random
        self.drawn = array("d")
        self._append = self.drawn.append

    def random(self) -> float:
        """Return a random float in the range [0, 1)."""
        value = self._next()
        self._append(value)
        return value

    def randrange(self, stop: int) -> int:
        return int(self.random() * stop)

    def randint(self, low: int, high: int) -> int:
        """Return a random integer between `low` and `high`, inclusive."""
        return low + int(self.random() * (high - low + 1))

    def uniform(self, low: float, high: float) -> float:
        return low + self.random() * (high - low)

    def choice(self, options: Sequence[T]) -> T:
        return options[int(self.random() * len(options))]

    def sample(self, options: Sequence[T], count: int) -> list[T]:
        remaining = list(options)
        return [remaining.pop(self.randrange(len(remaining))) for _ in range(count)]

    def getrandbits(self, count: int) -> int:
        size = math.ceil(count / 8)
        surplus_bits = 8 * size - count
        return int.from_bytes(self.randbytes(size), "big") >> surplus_bits

    def randbytes(self, count: int) -> bytes:
        # A float has 53 random bits, so each draw provides six whole bytes.
        pieces = [self.randrange(1 << 48).to_bytes(6, "big") for _ in range(math.ceil(count / 6))]
        return b"".join(pieces)[:count]


class Choices:
    """The collection of named random streams that are derived from one seed."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._streams: dict[str, RandomStream] = {}

    def stream(self, name: str) -> RandomStream:
        """Return the random stream with this name, creating it on first use."""
        stream = self._streams.get(name)
        if stream is None:
            stream = RandomStream(self.seed, name)
            self._streams[name] = stream
        return stream

    def digest(self) -> bytes:
        """Return a checksum of all numbers drawn from all streams."""
        hash = blake2b(digest_size=16)
        for name, stream in sorted(self._streams.items()):
            hash.update(b"%s:%d:" % (name.encode(), len(stream.drawn)))
            hash.update(stream.drawn)
        return hash.digest()
