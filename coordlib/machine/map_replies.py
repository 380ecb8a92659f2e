"""The replies to the queries in `maps`. The fields are sent in this order, which must not change."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Self, TypeAlias

__all__ = ["ChangeRow", "KeyReport", "MapRow", "PlainChangeRow", "ScanPage", "VersionRow"]


class KeyReport(NamedTuple):
    """The reply to `Maps.get_versioned`. If the key is absent, its revisions and version are 0."""

    value: bytes | None  # None if the key is absent
    create_revision: int
    mod_revision: int
    version: int
    map_revision: int  # the revision of the map's last change, or 0 if the map is empty

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, ignoring any fields that a newer version has added."""
        return cls(*fields[: len(cls._fields)])


class MapRow(NamedTuple):
    """One map in the reply to `Maps.listing`."""

    name: bytes
    key_count: int
    size_bytes: int
    revision: int  # of the map's last change

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded row, ignoring any fields that a newer version has added."""
        return cls(*fields[: len(cls._fields)])


class ScanPage(NamedTuple):
    """The reply to `Maps.scan`."""

    revision: int  # the page shows the map as of this revision
    has_more: bool  # another page follows
    flat: list[bytes]  # [key, value, key, value, ...], or [key, key, ...] if only the keys were requested


class VersionRow(NamedTuple):
    """One value that a key has had, in the reply to `Maps.versions`."""

    revision: int
    date_ms: int | None  # None if the value is older than the history
    value: bytes | None  # None if the key was deleted


class ChangeRow(NamedTuple):
    """One change in the reply to `Maps.changes`."""

    map: bytes
    revision: int
    date_ms: int | None  # None only in the rows that a watch makes up when it reloads a map
    key: bytes
    new_record: bytes | None  # None if the key was deleted
    old_record: bytes | None  # None if the key was absent


PlainChangeRow: TypeAlias = tuple[bytes, int, int, bytes, bytes | None, bytes | None]
"""The fields of a `ChangeRow` as a plain tuple, which is faster to build. Members build one per change and watcher."""
