"""
The keys under which recipes and consumers store their state in maps. See `api.recipes.prefixes.KeyPrefix`.

Many objects share one map, so each key has the form "<length of the name>:<name>/<item>", as in "7:workers/host-1".
The length shows where the name ends, even if the name contains a slash.
"""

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
    length, _, name_and_item = key.partition(":")
    return name_and_item[: int(length)]


def split_key(key: bytes) -> tuple[str, str] | None:
    """Return the object's name and the item that an encoded key stands for, or None if it has another format."""
    match = _KEY.match(key.decode("utf-8", "backslashreplace"))
    if match is None:
        return None
    digits, name_and_item = match.groups()
    length = int(digits)
    name = name_and_item[:length]
    item = name_and_item[length + 1 :]  # after the slash
    return name, item
