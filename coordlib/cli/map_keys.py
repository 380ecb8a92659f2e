"""
The keys of maps on the command line, where a text, an integer and bytes all have to be written as text.

A word such as 42 has several *readings*: the text "42", the integer 42, and the byte 0x42. Unless `--key-type` selects
one, the content of the map decides, and a word that still has several readings is refused.

Invariant: every key is a reading of what `coordlib maps list` prints for it, both in a table and as JSON.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from coordlib.api.encoding.codec import encode_key
from coordlib.api.maps.map import Map
from coordlib.api.maps.ranges import KeyRange
from coordlib.cli.output import show_error
from coordlib.errors import UsageError

__all__ = ["KEY_TYPES", "find_key", "format_key", "items_with_prefix", "parse_key"]

type Key = str | int | bytes

KEY_TYPES: Final = {str: "str", int: "int", bytes: "hex"}
"""The value of `--key-type` for each type of key."""

_ALL_OF_TYPE: Final[dict[type, KeyRange[Any]]] = {
    str: {"prefix": ""},
    int: {"start": -(1 << 63)},
    bytes: {"prefix": b""},
}
_QUOTES: Final = ("'", '"')
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
_HEX: Final = re.compile(r"(?:0x)?((?:[0-9a-f]{2})*)", re.IGNORECASE)


def format_key(key: Key) -> str:
    """Format a key for a table. A text is quoted only if it could be mistaken for another key."""
    if isinstance(key, bytes):
        return f"0x{key.hex()}"
    if isinstance(key, int):
        return str(key)
    is_visible = key and key.isprintable() and key == key.strip()
    return key if is_visible and not _INTEGER.fullmatch(key) and not key.startswith((*_QUOTES, "0x")) else repr(key)


def parse_key(word: str, key_type: str) -> Key:
    """Return the reading of `word` that `--key-type` selects."""
    try:
        if key_type == "int":
            return int(word)
        if key_type == "hex":
            return bytes.fromhex(word.lower().removeprefix("0x"))
    except ValueError:
        raise UsageError(f"the key {word!r} does not fit --key-type {key_type}") from None
    return _unquote(word)


def find_key(map_: Map[Any, Any], word: str, *, may_create: bool) -> Key:
    """
    Return the reading of `word` that is in the map.

    If there is none, return the text, or with `may_create` the reading that has the type of the map's other keys.

    Raises:
        UsageError: The map does not decide between the readings.
    """
    readings = _readings(word)
    keys = list(map_.get_many(readings)) if readings != [word] else []
    if not keys and may_create:
        keys = _new_keys(map_, word, readings)
        if not keys and _INTEGER.fullmatch(word):
            show_error(f"coordlib maps: the new key {word} is a text. For an integer, give --key-type int")
    if len(keys) > 1:
        choices = " or ".join(f"{format_key(key)} (--key-type {KEY_TYPES[type(key)]})" for key in keys)
        raise UsageError(f"in {map_.name!r}, the key {word} can mean {choices}. Nothing was changed. Give --key-type")
    return keys[0] if keys else word


def items_with_prefix(map_: Map[Any, Any], prefix: str, limit: int) -> Iterator[tuple[Key, Any]]:
    """Yield the items whose keys are written with `prefix` at the start, of which the caller needs at most `limit`."""
    keys: list[Key] = []
    if re.fullmatch("-?[0-9]*", prefix):
        keys += [key for key in map_.keys(**_ALL_OF_TYPE[int]) if str(key).startswith(prefix)]
    digits = prefix.lower().removeprefix("0x")
    if re.fullmatch("[0-9a-f]*", digits):
        keys += [key for key in map_.keys(**_ALL_OF_TYPE[bytes]) if key.hex().startswith(digits)]
    yield from map_.get_many(keys[:limit]).items()
    yield from map_.items(prefix=prefix, limit=limit)


def _readings(word: str) -> list[Key]:
    """Return the valid keys for which `coordlib maps list` may have printed `word`."""
    readings: list[Key] = [word]
    if _INTEGER.fullmatch(word):
        readings.append(int(word))
    if digits := _HEX.fullmatch(word):
        readings.append(bytes.fromhex(digits[1]))
    if _unquote(word) != word:
        readings.append(_unquote(word))
    return [key for key in readings if _is_valid(key)]


def _unquote(word: str) -> str:
    """Return the text that `format_key` prints as `word` in quotes, or else `word` itself."""
    if word.startswith(_QUOTES):
        with suppress(ValueError, SyntaxError):
            unquoted = ast.literal_eval(word)
            if isinstance(unquoted, str) and format_key(unquoted) == word:
                return unquoted
    return word


def _new_keys(map_: Map[Any, Any], word: str, readings: list[Key]) -> list[Key]:
    """Return the readings that `word` may have as a new key, given the types of the keys that the map has."""
    by_type = {type(key): key for key in readings}  # of two texts, this keeps the one without the quotes
    if int not in by_type and re.fullmatch(r"\s*[+-]?\d+\s*", word) and _has_keys_of_type(map_, int):
        raise UsageError(
            f"{map_.name!r} has integer keys, but {word!r} is not written like one. Nothing was changed. "
            "Give --key-type int or --key-type str"
        )
    if len(by_type) == 1:
        return list(by_type.values())
    return [key for kind, key in by_type.items() if _has_keys_of_type(map_, kind)]


def _has_keys_of_type(map_: Map[Any, Any], kind: type) -> bool:
    first: KeyRange[Any] = {**_ALL_OF_TYPE[kind], "limit": 1}
    return bool(map_.keys(**first))


def _is_valid(key: Key) -> bool:
    try:
        encode_key(key)
    except UsageError:
        return False
    return True
