"""The members' side of a watch: finding the changes to maps after a revision, and waking the queries that wait."""

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from heapq import merge
from itertools import repeat

from coordlib.errors import RevisionCompacted
from coordlib.machine.commands import Topics
from coordlib.machine.history import ChangeFields
from coordlib.machine.kind import Context
from coordlib.machine.map_histories import MapHistories
from coordlib.machine.restore_gaps import check_not_lost

__all__ = ["NAME_SEPARATOR", "MapChanges"]

NAME_SEPARATOR = b"\xff"  # this byte never occurs in UTF-8
_RECENT_MAX = 1024  # changes; a query that is further behind must check each of its maps
_TOPICS_MAX = 16  # a query on more maps than this uses the single topic "maps"


@lru_cache(maxsize=32)
def _split_names(names: bytes) -> frozenset[bytes]:
    """
    Split joined map names.

    The result is cached, because clients repeatedly ask for the same, possibly long, list.
    """
    return frozenset(names.split(NAME_SEPARATOR))


class MapChanges:
    """
    The source of the results of `Maps.changes`. Its own state is not replicated.

    Args:
        was_unchanged: Takes a map, a key and a revision that precedes the map's history. Returns True if the key is
            known not to have changed between that revision and the start of the history.
    """

    def __init__(
        self, context: Context, histories: MapHistories, was_unchanged: Callable[[bytes, bytes, int], bool]
    ) -> None:
        self._context = context
        self._histories = histories
        self._was_unchanged = was_unchanged
        self._recent: deque[tuple[int, bytes]] = deque(maxlen=_RECENT_MAX)  # revision, map

    def announce(self, name: bytes, key: bytes | None) -> None:
        """Record a change so that `changes` queries notice it. A `key` of None means that a large map was cleared."""
        self._recent.append((self._context.index, name))
        news = self._context.news
        if news is not None:
            news.setdefault("maps", []).append(name)
            news[name, key] = []
            if key is not None:
                news.setdefault(name, []).append(key)

    def topics(self, names: bytes, start: bytes, stop: bytes | None) -> Topics:
        """Return the keys, key ranges or maps where a write should wake a waiting `changes` query. See `announce`."""
        wanted = _split_names(names)
        if len(wanted) > _TOPICS_MAX:
            return {"maps": wanted}
        topics: Topics = {}
        for name in sorted(wanted):
            topics[name, None] = None
            if stop == start + b"\0":
                topics[name, start] = None
            else:
                topics[name] = start, stop
        return topics

    def find(self, names: bytes, since: int, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, ChangeFields]]:
        """Return the matching (map name, change) pairs in log order. See `Maps.changes` for the errors."""
        check_not_lost(self._histories.gaps, "revision", since)
        since = max(since, self._context.quiet.revision)
        found: list[Iterator[tuple[bytes, ChangeFields]]] = []
        lost: dict[bytes, int] = {}
        for name in sorted(self._changed_since(_split_names(names), since)):
            history = self._histories.readable(name)
            oldest = self._histories.oldest(name)
            if since < oldest and not (stop == start + b"\0" and self._was_unchanged(name, start, since)):
                lost[name] = oldest
            elif history is not None:
                found.append(zip(repeat(name), history.since(since, start, stop)))
        if lost:
            oldest = max(lost.values())
            raise RevisionCompacted(
                f"the changes after revision {since} are no longer known, only those after {oldest}: read "
                "the map, and continue from there",
                revision=since,
                oldest=oldest,
                names=NAME_SEPARATOR.join(lost),
            )
        return merge(*found, key=lambda each: each[1][0])

    def _changed_since(self, names: frozenset[bytes], since: int) -> frozenset[bytes]:
        """Return the subset of `names` that may have changed after `since`, usually without examining every map."""
        if len(names) > 1 and self._histories.unreadable <= since:
            changed: set[bytes] = set()
            for revision, name in reversed(self._recent):
                if revision <= since:
                    return names & changed
                changed.add(name)
        return names
