"""
A reference model of the maps. It applies the commands in the Raft log to plain dicts.

The reply to each map command is checked against the model. The model also keeps every past value, so that a read can be
checked against what the maps contained when the read ran.

Every command of `Maps` must be in either `MODELLED` or `EXEMPT`. Any other command fails the run.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from coordlib.api.encoding.codec import Span
from coordlib.machine.commands import COMMANDS, CONDITIONS, Command
from coordlib.machine.maps import Maps
from coordlib.machine.streams import Streams
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.marks import Marks

__all__ = ["EXEMPT", "MODELLED", "MapKey", "MapModel"]

MapKey = tuple[bytes, bytes]
"""An encoded (map name, key) pair."""

Content: TypeAlias = Mapping[bytes, bytes]
"""The keys and values of one map."""


class Effect(NamedTuple):
    """What a command that succeeds should do."""

    reply: list[Any] | None  # without the revision that ends it, or None if the command should have been refused
    changes: Mapping[bytes, bytes | None]  # a value of None deletes the key


# Each of these functions takes a map's content and the arguments of a command, apart from the map's name. The model
# has no clock, so it ignores a ttl.


def _put(content: Content, key: bytes, value: bytes) -> Effect:
    return Effect(reply=[], changes={key: value})


def _insert(content: Content, key: bytes, value: bytes) -> Effect:
    if key in content:
        return Effect(reply=None, changes={})
    return Effect(reply=[], changes={key: value})


def _setdefault(content: Content, key: bytes, value: bytes, _ttl_ms: int | None) -> Effect:
    if key in content:
        return Effect(reply=[content[key], False], changes={})
    return Effect(reply=[value, True], changes={key: value})


def _delete(content: Content, key: bytes) -> Effect:
    return Effect(reply=[key in content], changes={key: None})


def _pop(content: Content, key: bytes) -> Effect:
    return Effect(reply=[content.get(key)], changes={key: None})


def _popitem(content: Content) -> Effect:
    if not content:
        return Effect(reply=[None, None], changes={})
    key = min(content)
    return Effect(reply=[key, content[key]], changes={key: None})


def _update(content: Content, pairs: Content, _ttl_ms: int | None) -> Effect:
    return Effect(reply=[], changes=pairs)


def _clear(content: Content) -> Effect:
    return Effect(reply=[len(content)], changes=dict.fromkeys(content))


def _compare_and_set(
    content: Content, key: bytes, expected: bytes | None, new: bytes | None, _ttl_ms: int | None
) -> Effect:
    current = content.get(key)
    if current != expected:
        return Effect(reply=[False, current], changes={})
    return Effect(reply=[True, None], changes={key: new})


def _compare_and_change(content: Content, key: bytes, expected: bytes, new: bytes) -> Effect:
    return _compare_and_set(content, key, expected, new, None)


MODELLED: Final[dict[Command[...], Callable[..., Effect]]] = {
    Maps.put: _put,
    Maps.insert: _insert,
    Maps.setdefault: _setdefault,
    Maps.delete: _delete,
    Maps.pop: _pop,
    Maps.popitem: _popitem,
    Maps.update: _update,
    Maps.clear: _clear,
    Maps.compare_and_set: _compare_and_set,
    Maps.compare_and_change: _compare_and_change,
}
"""The commands whose replies the model checks, each with the function that computes its effect."""

EXEMPT: Final[dict[Command[...], str]] = {
    Maps.put_expiring: (
        "The model has no clock, so it only follows the keys that have no ttl and end with their session. "
        "`workloads/expiring_keys.py` checks when keys expire."
    ),
    Maps.tidy: "It only removes old history and expired keys, and the model follows neither.",
    Maps.add: "`workloads/atomic_counters.py` checks its sums, on a key that no modelled command uses.",
    Maps.keep_history: "It changes no key. `workloads/map_history.py` checks the history that remains.",
    Maps.limit_history: "It changes no key. `workloads/map_history.py` checks the history that remains.",
}
"""The commands whose replies the model does not check, each with the reason."""


class MapModel:
    """All maps of a cluster, at every revision."""

    def __init__(self, marks: Marks) -> None:
        self._marks = marks
        self.revision = 0  # log index of the last applied command
        self._maps: dict[bytes, dict[bytes, bytes]] = {}  # map -> key -> value
        self._past: dict[MapKey, list[tuple[int, bytes | None]]] = {}  # revisions and values, ascending
        self._revisions: dict[bytes, int] = {}  # map -> revision of its last change
        self._owners: dict[MapKey, int] = {}  # ephemeral key -> the session that owns it

    def apply(self, index: int, session: int, call: Sequence[Any], results: list[Any]) -> None:
        """
        Update the model with a command of `Maps` that succeeded on the real state machine.

        Args:
            call: The command's number, followed by its arguments.
            results: The state machine's reply.

        Raises:
            Violation: The reply differs from the one that the model expects, or the model does not know the command.
        """
        number, *arguments = call
        command = COMMANDS[number]
        if command in MODELLED:
            self._check_and_apply(index, command, arguments, results)
        elif command is Maps.put_expiring:
            self._follow_ephemeral_key(index, session, arguments)
        elif command not in EXEMPT:
            raise Violation(
                "map model",
                f"entry {index} is a {command.name}, which the model does not know: "
                "add it to MODELLED (or, with a reason, EXEMPT) in tests/simulation/checks/map_model.py",
            )

    def _check_and_apply(self, index: int, command: Command[...], arguments: list[Any], results: list[Any]) -> None:
        name, *other_arguments = arguments
        content = self._maps.get(name, {})
        effect = MODELLED[command](content, *other_arguments)
        expected = "a refusal" if effect.reply is None else [*effect.reply, index]
        if results != expected:
            raise Violation(
                "map reply", f"entry {index} ({command.name} of {name!r}) answers {results}, expected {expected}"
            )
        changes = {(name, key): value for key, value in effect.changes.items()}
        if command is Maps.compare_and_change:
            self._check_not_ephemeral(index, changes)
        self.change(index, changes)

    def apply_writes(self, index: int, writes: Sequence[Sequence[Any]]) -> None:
        """Update the model with the writes of a transaction or batch that has committed."""
        changes: dict[MapKey, bytes | None] = {}
        kept_owners: dict[MapKey, int] = {}
        for number, name, key, *arguments in writes:
            if number not in (Maps.put_key.number, Maps.change_key.number, Maps.delete_key.number):
                continue
            place = (name, key)
            if number == Maps.change_key.number:
                self._check_not_ephemeral(index, [place])
            changes[place] = arguments[0] if arguments else None
            kept_owners.pop(place, None)
            keeps_expiry = number == Maps.put_key.number and arguments[2]
            if keeps_expiry and place in self._owners:
                kept_owners[place] = self._owners[place]
        self.change(index, changes)
        self._owners.update(kept_owners)

    def _check_not_ephemeral(self, index: int, places: Iterable[MapKey]) -> None:
        for place in places:
            if place in self._owners:
                raise Violation("lifetime", f"entry {index} has made the ephemeral key {place} permanent")

    def _follow_ephemeral_key(self, index: int, session: int, arguments: list[Any]) -> None:
        """Set the key of a `put_expiring` that has no ttl, so that it is deleted when `session` ends."""
        name, key, value, ttl_ms, *_ = arguments
        if ttl_ms is None:
            self.change(index, {(name, key): value})
            self._owners[name, key] = session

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
                content[key] = value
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
        for position, (number, name, *arguments) in enumerate(conditions):
            if not self._holds(number, name, arguments, has_failed=position == answered):
                return position
        return -1

    def _holds(self, number: int, name: bytes, arguments: list[Any], *, has_failed: bool) -> bool:
        """Return whether a condition holds. `has_failed` is true if the real state machine says that it does not."""
        condition = CONDITIONS[number]
        if condition is Maps.key_is_at:
            key, revision = arguments
            return bool(self._mod_revision(name, key) == revision)
        if condition is Maps.key_equals:
            key, value = arguments
            return bool(self.value(name, key) == value)
        if condition is Maps.range_is_at:
            since, start, stop = arguments
            if self._revisions.get(name, 0) <= since:
                return True
            return not has_failed and not self._has_range_changed(name, (start, stop), since)
        if condition in (Streams.is_at, Streams.has_receipt):
            return not has_failed  # streams are not in this model
        raise Violation(
            "map model",
            f"the model does not know the condition {condition.name}: "
            "add it to MapModel._holds in tests/simulation/checks/map_model.py",
        )

    def _mod_revision(self, name: bytes, key: bytes) -> int:
        """Return the revision at which a key was last written, or 0 if it does not exist."""
        if self.value(name, key) is None:
            return 0
        revision, _value = self._past[name, key][-1]
        return revision

    def _has_range_changed(self, name: bytes, span: Span, since: int) -> bool:
        start, stop = span
        for (map_name, key), past in self._past.items():
            if map_name == name and start <= key and (stop is None or key < stop):
                revision, _value = past[-1]
                if revision > since:
                    return True
        return False

    def value(self, name: bytes, key: bytes) -> bytes | None:
        """Return the current value of a key, or None if it does not exist."""
        return self._maps.get(name, {}).get(key)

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
