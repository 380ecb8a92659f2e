"""The keys under which recipes and consumers store their state in maps. See `api.recipes.prefixes.KeyPrefix`."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["name_in", "prefix_of", "split_key"]

_KEY: Final = re.compile(r".([0-9]{1,9}):(.*)", re.S)  # the first byte is the type of the key


def prefix_of(name: str) -> str:
    """Return the text with which the keys of the object `name` begin."""
    return f"{len(name)}:{name}/"


def name_in(key: str) -> str:
    """Return the name of the object that a decoded key belongs to."""
    length, _, rest = key.partition(":")
    return rest[: int(length)]


def split_key(key: bytes) -> tuple[str, str] | None:
    """Return the object's name and the item that an encoded key stands for, or None if it has another format."""
    found = _KEY.match(key.decode("utf-8", "backslashreplace"))
    if found is None:
        return None
    length = int(found[1])
    return found[2][:length], found[2][length + 1 :]
