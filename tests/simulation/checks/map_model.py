"""
A reference model of the maps. It applies the commands in the Raft log to plain dicts.

The reply to each map command is checked against the model. The model also keeps every past value, so that a read can be
checked against what the maps contained when the read ran.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Any, Final

from coordlib.api.encoding.codec import Span
from coordlib.machine.commands import COMMANDS
from coordlib.machine.maps import Maps
from coordlib.machine.streams import Streams
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.marks import Marks

__all__ = ["MAP_COMMANDS", "MapKey", "MapModel"]

MAP_COMMANDS: Final = range(Maps.put.number, Maps.compare_and_set.number + 1)

MapKey = tuple[bytes, bytes]
"""An encoded (map name, key) pair."""


class MapModel:
    """All maps of a cluster, at every revision."""

    def __init__(self, marks: Marks) -> None:
        self._marks = marks
        self.revision = 0  # log index of the last applied command
        self._maps: dict[bytes, dict[bytes, tuple[bytes, int]]] = {}  # map -> key -> value, mod revision
        self._past: dict[MapKey, list[tuple[int, bytes | None]]] = {}  # revisions and values, ascending
        self._revisions: dict[bytes, int] = {}  # map -> revision of its last change
        self._owners: dict[MapKey, int] = {}  # ephemeral key -> the session that owns it

    def apply(self, index: int, args: Sequence[Any], results: list[Any]) -> None:
        """
        Update the model with a map command that succeeded on the real state machine.

        Raises:
            Violation: The state machine's reply, `results`, differs from the reply that the model expects.
        """
        expected, changes = self._execute(index, args, results)
        if results != expected:
            raise Violation(
                "map reply",
                f"entry {index} ({COMMANDS[args[0]].name} of {args[1]!r}) answers {results}, expected {expected}",
            )
        self.change(index, {(args[1], key): value for key, value in changes.items()})

    def _execute(
        self, index: int, args: Sequence[Any], results: list[Any]
    ) -> tuple[list[Any], dict[bytes, bytes | None]]:
        """Return the reply that a command should produce and the changes that it should make to the map."""
        opcode, name, *rest = args
        content = self._maps.get(name, {})
        if opcode == Maps.clear.number:
            return [len(content), index], dict.fromkeys(content)
        if opcode == Maps.update.number:
            return [index], rest[0]
        if opcode == Maps.popitem.number and not content:
            return [None, None, index], {}
        key = min(content) if opcode == Maps.popitem.number else rest[0]
        value = content.get(key, (None, 0))[0]
        if opcode == Maps.popitem.number:
            return [key, value, index], {key: None}
        if opcode == Maps.delete.number:
            return [value is not None, index], {key: None}
        if opcode == Maps.pop.number:
            return [value, index], {key: None}
        if opcode == Maps.setdefault.number:
            return ([rest[1], True, index], {key: rest[1]}) if value is None else ([value, False, index], {})
        if opcode == Maps.compare_and_set.number:
            if value != rest[1]:
                return [False, value, index], {}
            return [True, None, index], {key: rest[2]}
        if opcode == Maps.insert.number and value is not None:
            return [], {}  # the insert should have been refused, so no successful reply matches
        return [index], {key: rest[1]}

    def put_ephemeral(self, index: int, session: int, place: MapKey, value: bytes) -> None:
        """Set a key that is deleted when `session` ends."""
        self.change(index, {place: value})
        self._owners[place] = session

    def end_session(self, index: int, session: int) -> None:
        self.change(index, {place: None for place, owner in self._owners.items() if owner == session})

    def change(self, index: int, changes: Mapping[MapKey, bytes | None]) -> None:
        """Set or delete keys at one revision."""
        for (name, key), value in changes.items():
            self._owners.pop((name, key), None)
            content = self._maps.setdefault(name, {})
            if value is not None:
                if not content and name in self._revisions:
                    self._marks.hit("map_recreated")
                content[key] = (value, index)
            elif content.pop(key, None) is None:
                continue
            elif not content:
                self._marks.hit("map_emptied")
            self._revisions[name] = index
            self._past.setdefault((name, key), [(0, None)]).append((index, value))

    def failed_condition(self, conditions: list[list[Any]], answered: int) -> int:
        """
        Return the index of the first condition that fails, or -1 if they all hold.

        The model cannot decide every condition. For example, a condition on a key range is allowed to fail when only
        keys outside the range have changed. In such cases the model defers to `answered`, which is the index that the
        real state machine returned.
        """
        for place, (kind, name, *rest) in enumerate(conditions):
            content = self._maps.get(name, {})
            if kind == Maps.range_is_at.number:
                since, start, stop = rest
                # The state machine is allowed to reject a range condition even if only keys outside the range have
                # changed.
                holds = self._revisions.get(name, 0) <= since or (
                    place != answered
                    and not any(
                        changes[-1][0] > since
                        for (map_name, key), changes in self._past.items()
                        if map_name == name and start <= key and (stop is None or key < stop)
                    )
                )
            elif kind == Streams.has_receipt.number:
                holds = place != answered  # streams are not in this model
            else:
                value, revision = content.get(rest[0], (None, 0))
                holds = (revision if kind == 0 else value) == rest[1]
            if not holds:
                return place
        return -1

    def value(self, name: bytes, key: bytes) -> bytes | None:
        """Return the current value of a key, or None if it does not exist."""
        return self._maps.get(name, {}).get(key, (None,))[0]

    def changes(
        self, name: bytes, span: Span, since: int, up_to: int
    ) -> list[tuple[int, bytes, bytes | None, bytes | None]]:
        """
        Return the changes to the keys in `span`, as (revision, key, new value, old value) tuples.

        Only changes with `since < revision <= up_to` are included.
        """
        start, stop = span
        found = []
        for (map_name, key), past in self._past.items():
            if map_name == name and start <= key and (stop is None or key < stop):
                found += [
                    (revision, key, value, before)
                    for (_, before), (revision, value) in pairwise(past)
                    if since < revision <= up_to
                ]
        return sorted(found, key=lambda change: change[:2])

    def existed_together(self, found: Mapping[MapKey, bytes | None], since: int = 0) -> bool:
        """Return whether there is a revision, no older than `since`, at which the maps held all values in `found`."""
        return self.first_revision(found, since) is not None

    def changes_of(self, place: MapKey) -> list[tuple[int, bytes | None]]:
        """Return (revision, value) for each change of a key, oldest first."""
        return self._past.get(place, [])

    def first_revision(self, found: Mapping[MapKey, bytes | None], since: int) -> int | None:
        """Return the first revision from `since` onwards at which the maps held all values in `found`, or None."""
        values = list(found.values())
        return self._first(list(found), lambda then: then == values, since)

    def ever_satisfied(
        self, places: Sequence[MapKey], predicate: Callable[[list[bytes | None]], bool], since: int = 0
    ) -> bool:
        """Return whether the values at `places` satisfied `predicate` at some revision from `since` onwards."""
        return self._first(places, predicate, since) is not None

    def _first(
        self, places: Sequence[MapKey], predicate: Callable[[list[bytes | None]], bool], since: int
    ) -> int | None:
        pasts = [self._past.get(place, [(0, None)]) for place in places]
        moments = {since, *(index for past in pasts for index, _ in past if index > since)}
        for moment in sorted(moments):
            if predicate([past[bisect_right(past, moment, key=itemgetter(0)) - 1][1] for past in pasts]):
                return moment
        return None
