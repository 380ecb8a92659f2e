"""
Detection of a name that is opened both as an eventual map and at another consistency level.

The linearizable and the sequential map of one name are views of the same keys, but the eventual map has its own. A
program that leaves out `consistency="eventual"` in one place would therefore read an empty map, and write to no effect.
"""

from __future__ import annotations

from typing import Final

from coordlib.errors import UsageError

__all__ = ["MapLevels"]

NAMES_MAX: Final = 10_000
"""The number of names after which only those of eventual maps are recorded, up to twice this number."""


class MapLevels:
    """A thread-safe record of which names a cluster object has opened as eventual maps, and which as other maps."""

    def __init__(self) -> None:
        self._is_eventual: dict[str, bool] = {}

    def add(self, name: str, *, is_eventual: bool) -> None:
        """Record that the map `name` is being opened. Raise `UsageError` if it was opened as the other kind before."""
        names = self._is_eventual
        has_room = len(names) < (2 * NAMES_MAX if is_eventual else NAMES_MAX)
        was_eventual = names.setdefault(name, is_eventual) if has_room else names.get(name, is_eventual)
        if was_eventual != is_eventual:
            raise UsageError(
                f"this cluster object has opened the map {name!r} as {_level(was_eventual)}, so it cannot open it as "
                f"{_level(is_eventual)}, which would be another map with its own keys. Pass the same consistency= "
                "everywhere, or use another name. To read both maps, use a second cluster object"
            )


def _level(is_eventual: bool) -> str:
    return "eventual" if is_eventual else "linearizable or sequential"
