"""
The format of the keys under which coordlib's own objects store their state in maps.

These objects are the recipes, such as groups and barriers, and the consumers of events. Many of them share one map, so
each key has the form "<length of the name>:<name>/<item>". For example, "7:workers/host-1" is the item "host-1" of the
object "workers". The length shows where the name ends, even if the name contains a slash. A *section*, which is a
text without digits, may precede the length.

A *decoded* key is that text. An *encoded* key is the form that the cluster stores: one byte for the type of the key,
followed by the text in UTF-8. `api.recipes.prefixes.KeyPrefix` builds on this format.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["TEXT_KEY", "name_in", "prefix_of", "split_key"]

TEXT_KEY: Final = b"\x03"
"""The first byte of an encoded key that is a text."""

_KEY: Final = re.compile(r".([^0-9]*)([0-9]{1,9}):(.*)", re.S)  # type byte, section, length, "<name>/<item>"


def prefix_of(name: str) -> str:
    """Return the text with which the keys of the object `name` begin."""
    return f"{len(name)}:{name}/"


def name_in(key: str) -> str:
    """Return the name of the object that a decoded key belongs to."""
    length, _, name_and_item = key.partition(":")
    return name_and_item[: int(length)]


def split_key(key: bytes, section: str = "") -> tuple[str, str] | None:
    """Return the object's name and the item that an encoded key stands for, or None if it is not in `section`."""
    match = _KEY.match(key.decode("utf-8", "backslashreplace"))
    if match is None or match[1] != section:
        return None
    _section, digits, name_and_item = match.groups()
    length = int(digits)
    name = name_and_item[:length]
    item = name_and_item[length + 1 :]  # after the slash
    return name, item
