"""
Renamed fields in stored data: reading them through pydantic's aliases, and recognising those that cannot be read.

A field is stored under its name. If a record lacks that name, `apply_aliases` moves the value there from the first of
the field's aliases that the record has. pydantic cannot do this itself, because it prefers an alias to the name, and so
would confuse two fields if one has the name of the other as its alias.

A missing field usually needs a default. But if the data also has a field that the class does not declare, one may be
the old name of the other, and a default would silently replace the stored value. The error then gives other advice.
"""

from __future__ import annotations

from dataclasses import MISSING
from typing import Any, NamedTuple, get_origin

from coordlib.api.encoding.fields import reachable, records, stored_fields
from coordlib.errors import UsageError

__all__ = ["Rename", "apply_aliases", "find_rename", "has_aliases"]


def has_aliases(kind: Any) -> bool:
    """Return True if any class in values of type `kind` has a field with an alias."""
    origins = [get_origin(part) or part for part in reachable(kind)]
    classes = [origin for origin in origins if isinstance(origin, type) and hasattr(origin, "__pydantic_fields__")]
    return any(field.aliases for origin in classes for field in stored_fields(origin).values())


def apply_aliases(kind: Any, stored: Any) -> None:
    """Change a stored value of type `kind` in place, so that it has each field under its name and under no alias."""
    for record in records(kind, stored):
        declared = stored_fields(record.kind)
        if record.stored.keys() == declared.keys():
            continue
        paths = [(name, path) for name, field in declared.items() for path in field.aliases]
        found = [(name, _look_up(record.stored, path)) for name, path in paths]
        for name, part in found:
            if part is not MISSING:
                record.stored.setdefault(name, part)
        for _, path in paths:
            if path[0] not in declared:
                _remove(record.stored, path)


def _look_up(stored: Any, path: tuple[str | int, ...]) -> Any:
    for step in path:
        if type(stored) not in (dict, list, tuple):
            return MISSING
        try:
            stored = stored[step]
        except LookupError, TypeError:
            return MISSING
    return stored


def _remove(stored: Any, path: tuple[str | int, ...]) -> None:
    """Remove what `path` leads to, and each dict that this empties. A list stays, because its items would move."""
    step = path[0]
    if type(stored) is not dict or step not in stored:
        return
    if len(path) > 1:
        _remove(stored[step], path[1:])
    if len(path) == 1 or stored[step] == {}:
        del stored[step]


class Rename(NamedTuple):
    """A record that lacks required fields and has unknown ones. `place` and `path` are those of the `Record`."""

    place: str
    missing: list[str]
    unknown: list[str]
    path: tuple[str, ...]

    def describe(self, whole: str) -> str:
        """Describe the mismatch for an error message. `whole` names the value, such as "the event"."""
        place = f" at {self.place}" if self.place else ""
        missing = ", ".join(map(repr, self.missing))
        unknown = ", ".join(map(repr, self.unknown))
        return f"{whole}{place} lacks {missing}, and has {unknown:.200}, which its class does not declare"

    def advice(self, whole: str) -> str:
        """Describe the mismatch, and say how a class can read a field under its old name."""
        return (
            f"{self.describe(whole)}. If a field was renamed, restore its name, or declare the old one with pydantic's "
            f"Field(validation_alias=AliasChoices({self.missing[0]!r}, {self.unknown[0]!r:.50})) or msgspec's "
            f"field(name={self.unknown[0]!r:.50})"
        )


def find_rename(kind: Any, stored: Any) -> Rename | None:
    """Return the first part of a stored value that seems to have a renamed field, if `kind` is its type."""
    try:
        apply_aliases(kind, stored)
        for record in records(kind, stored):
            declared = stored_fields(record.kind)
            missing = [name for name, field in declared.items() if field.is_required and name not in record.stored]
            unknown = [name for name in record.stored if name not in declared]
            if missing and unknown:
                return Rename(record.place, missing, unknown, record.path)
    except UsageError:  # the type of some other part is not defined
        pass
    return None
