"""
Renamed fields in stored data: reading them through pydantic's aliases, and recognising those that cannot be read.

A field is stored under its name. If a record lacks that name, `apply_aliases` moves the value there from the first of
the field's aliases that the record has. Any other alias stays, because it may be a field of another version of the
class. An alias that is the name of another field is never read. pydantic cannot do this itself, because it prefers an
alias to the name, and so would confuse those two fields.

A missing field usually needs a default. But if the data also has a field that the class does not declare, one may be
the old name of the other, and a default would silently replace the stored value. The error then gives other advice.
"""

from __future__ import annotations

import re
from dataclasses import MISSING
from typing import Any, NamedTuple

from coordlib.api.encoding.fields import classes_in, stored_fields
from coordlib.api.encoding.marks import Marks
from coordlib.api.encoding.records import Path, place_of, records
from coordlib.errors import UsageError

__all__ = ["Rename", "alias_pattern", "apply_aliases", "find_rename"]


def alias_pattern(kind: Any) -> re.Pattern[bytes] | None:
    """Return a pattern that occurs in every encoded value of type `kind` that uses an alias, or None if none can."""
    owners = classes_in(kind)
    keys = {str(path[0]) for owner in owners for field in stored_fields(owner).values() for path in field.aliases}
    return re.compile("|".join(map(re.escape, keys)).encode()) if keys else None


def apply_aliases(kind: Any, stored: Any, marks: Marks | None = None) -> None:
    """Change a stored value of type `kind` and its marks, so that each field is under its name."""
    for record in records(kind, stored):
        declared = stored_fields(record.kind)
        if record.stored.keys() == declared.keys():
            continue
        own_marks = marks.get(id(record.stored), {}) if marks else {}
        paths = [(name, path) for name, field in declared.items() for path in field.aliases]
        found = [(name, path, _look_up(record.stored, path)) for name, path in paths]
        for name, path, part in found:
            if part is not MISSING and name not in record.stored:
                record.stored[name] = part
                if path[0] in own_marks:
                    own_marks[name] = own_marks[str(path[0])]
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
    """A record that lacks required fields and has unknown ones."""

    place: str  # such as "['lines'][0]", or "" for the whole value
    missing: list[str]
    unknown: list[str]
    path: Path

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
                return Rename(place_of(record.stored, stored), missing, unknown, record.path)
    except UsageError:  # the type of some other part is not defined
        pass
    return None
