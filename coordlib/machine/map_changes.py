"""
The members' side of a watch: finding the changes to maps after a revision, and waking the queries that wait.

A client watches maps by repeating the query `Maps.changes`, which asks for the changes after a revision and waits if
there are none yet. `find` reads those changes from each map's history.

A member may have thousands of waiting queries, and must not run them all again after every write. So each query names
the *topics* that it is interested in (`topics`), and each write is announced under its own topics in `Context.news`
(`announce`). The member then runs only the queries whose topics and keys match. Maps use four kinds of topic:

* `(name, key)`: one key of a map has changed.
* `name`: some keys of a map have changed, and the announcement lists them.
* `(name, None)`: all keys of a map are gone. `Maps.clear` announces this if there are too many keys to list.
* `"maps"`: some maps have changed, and the announcement lists their names.

The parameter `names` holds the names of a query's maps, joined by `NAME_SEPARATOR`. A range of keys is given as
start <= key < stop, so `stop == start + b"\\0"` selects the single key `start`.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from heapq import merge
from itertools import repeat

from coordlib.errors import RevisionCompacted
from coordlib.machine.commands import Topics
from coordlib.machine.history import REVISION, ChangeFields
from coordlib.machine.kind import Context
from coordlib.machine.map_histories import MapHistories
from coordlib.machine.restore_gaps import check_not_lost

__all__ = ["NAME_SEPARATOR", "MapChanges"]

NAME_SEPARATOR = b"\xff"  # this byte never occurs in UTF-8
_RECENT_MAX = 1024  # the changes in `MapChanges._recent`; a query that is further behind must check each of its maps
_TOPICS_MAX = 16  # a query on more maps than this uses the single topic "maps"


@lru_cache(maxsize=32)
def _split_names(names: bytes) -> frozenset[bytes]:
    """
    Split joined map names.

    The result is cached, because clients repeatedly ask for the same, possibly long, list.
    """
    return frozenset(names.split(NAME_SEPARATOR))


def _revision_of(match: tuple[bytes, ChangeFields]) -> int:
    _, change = match
    return change[REVISION]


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
        # The latest changes to any map, which let a query on many maps skip those that have not changed.
        self._recent: deque[tuple[int, bytes]] = deque(maxlen=_RECENT_MAX)  # revision, map

    def announce(self, name: bytes, key: bytes | None) -> None:
        """Record a change so that `changes` queries notice it. A `key` of None means that a large map was cleared."""
        self._recent.append((self._context.index, name))
        news = self._context.news
        if news is not None:  # it is None while no query is waiting
            news.setdefault("maps", []).append(name)
            news[name, key] = []  # the topic itself says what has changed, so there is nothing to list
            if key is not None:
                news.setdefault(name, []).append(key)

    def topics(self, names: bytes, start: bytes, stop: bytes | None) -> Topics:
        """Return the keys, key ranges or maps where a write should wake a waiting `changes` query. See `announce`."""
        wanted = _split_names(names)
        if len(wanted) > _TOPICS_MAX:
            return {"maps": wanted}
        topics: Topics = {}
        for name in sorted(wanted):
            topics[name, None] = None  # a value of None means that any announcement of the topic wakes the query
            if stop == start + b"\0":  # a single key
                topics[name, start] = None
            else:
                topics[name] = start, stop
        return topics

    def find(self, names: bytes, since: int, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, ChangeFields]]:
        """Return the matching (map name, change) pairs in log order. See `Maps.changes` for the errors."""
        check_not_lost(self._histories.gaps, "revision", since)  # restoring a backup may have lost that revision
        # While a query waits, writes to other keys may push `since` out of the history. To keep it from failing then,
        # skip ahead to `quiet.revision`, up to which the member already knows that this query has no matches.
        since = max(since, self._context.quiet.revision)
        is_single_key = stop == start + b"\0"
        per_map: list[Iterator[tuple[bytes, ChangeFields]]] = []
        lost: dict[bytes, int] = {}  # the maps whose history begins too late, each with its oldest revision
        for name in sorted(self._changed_since(_split_names(names), since)):
            history = self._histories.readable(name)
            oldest = self._histories.oldest(name)
            # The changes between `since` and `oldest` have been dropped. That is an error, unless the query is for a
            # single key that is known not to have changed in that interval.
            if since < oldest and not (is_single_key and self._was_unchanged(name, start, since)):
                lost[name] = oldest
            elif history is not None:
                per_map.append(zip(repeat(name), history.since(since, start, stop)))
        if lost:
            oldest = max(lost.values())  # every history is complete from this revision on
            raise RevisionCompacted(
                f"the changes after revision {since} are no longer known, only those after {oldest}: read "
                "the map, and continue from there",
                revision=since,
                oldest=oldest,
                names=NAME_SEPARATOR.join(lost),
            )
        return merge(*per_map, key=_revision_of)

    def _changed_since(self, names: frozenset[bytes], since: int) -> frozenset[bytes]:
        """Return the subset of `names` that may have changed after `since`, usually without examining every map."""
        # `unreadable` is the latest revision in any forgotten history that queries can no longer read. If `since`
        # precedes it, no map may be skipped, or `find` would fail to report the maps whose changes are lost.
        if len(names) > 1 and self._histories.unreadable <= since:
            changed: set[bytes] = set()
            for revision, name in reversed(self._recent):
                if revision <= since:  # `_recent` reaches back far enough, so `changed` is complete
                    return names & changed
                changed.add(name)
        return names  # the recent changes do not show which maps can be ruled out
