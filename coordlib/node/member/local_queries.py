"""
Local queries, which any member answers from its own state, whether or not it is the leader.

A local query specifies a log index that the member must have applied before it answers, so that a client does not see
an older state than it has seen before. Some queries also wait for a change (`Query.waits_while`). Such a query is a
long poll: it is answered when something changes, or after `LONG_POLL_MS` at the latest. A watch is a chain of such
queries, each starting from the revision at which the previous one ended, and a member stores only the current query.

Waiting queries are indexed by *topic*, which is something that can change, such as a map or a stream. After entries
have been applied, `LocalService.settle` re-evaluates only the queries whose topics and keys have changed.

A query is *quiet* up to a point in the log if nothing that it watches has changed before that point. Its reply tells
the client to continue from there. Otherwise a watch on a rarely written key would stay at an old revision, and would
fail once writes to other keys had pushed that revision out of the map's limited history.

This is the member's side, which performs no I/O; the client's side is `node.client.local_queries`. Both sides coalesce
identical queries, so a thousand tasks that watch one key cost one query and one answer. A *source* identifies a
client's connection.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from typing import Final, TypeAlias

from coordlib.config.model import Tuning
from coordlib.errors import Overloaded
from coordlib.machine import commands
from coordlib.machine.commands import Keys, Topics
from coordlib.machine.kind import BEGINNING, MachineProgress
from coordlib.machine.machine import Machine
from coordlib.node.network.scheduler import SMALL_BYTES, WorkKind, WorkScheduler
from coordlib.node.ordered_log import OrderedLog
from coordlib.node.timers import NEVER, Timer
from coordlib.wire.messages import LONG_POLL_MS, LocalQuery, LocalReply

__all__ = ["LocalService"]

_Question: TypeAlias = tuple[int, bytes]
"""The log index that must be applied first, and the encoded query. Queries with the same question are coalesced."""

_CANNOT_ANSWER: Final = b""
"""The reply of a member that has not applied the required index, or has no leader to receive changes from."""

_ANY_CHANGE: Final = None
"""
The topic of the queries that must be re-evaluated whenever entries have been applied.

It is None because `Machine.topics` uses that value for a query that declares no topics.
"""


class _WaitingQuery:
    """A local query that is waiting on this member, with the source and query number of each client that sent it."""

    __slots__ = ("askers", "question", "topics", "until_ms")

    def __init__(self, question: _Question, until_ms: int) -> None:
        self.question = question
        self.until_ms = until_ms
        self.askers: dict[tuple[bytes, int], None] = {}  # an ordered set of (source, query number)
        self.topics: Topics = {}  # for each topic that it watches, the keys that matter, or None for all keys


class LocalService:
    """
    Answers local queries from this member's state.

    Before it builds a reply, the service asks the `WorkScheduler`, which makes clients take turns when the member is
    overloaded. There is no cleanup for a disconnected client, because every query leaves this service within
    `LONG_POLL_MS`.

    Attributes:
        replies: The replies to send, by source. The sender removes them. An empty body means that this member cannot
            answer, because it has not applied the required index, has no leader to receive changes from, or is
            repairing an event.
        timer: Fires when `tick` should be called.
    """

    def __init__(self, tuning: Tuning, log: OrderedLog, machine: Machine, scheduler: WorkScheduler) -> None:
        self._scheduler = scheduler
        self.replies: dict[bytes, list[LocalReply]] = {}
        self.timer = Timer()
        self._waits_max = tuning.local_waits_max
        self._log = log
        self._machine = machine
        self._waiting: dict[_Question, _WaitingQuery] = {}  # oldest first
        self._by_topic: dict[object, dict[_WaitingQuery, Keys]] = {}
        # The queries that are still waiting were quiet up to this point, which `settle` advances.
        self._progress_at_settle = BEGINNING
        self._askers_count = 0  # the total over all waiting queries
        # A follower normally learns of commits in delayed batches, which would delay the waiting queries too. Setting
        # `log.wants_commits` turns that delay off. It stays set until the newest query would time out, even if that
        # query is answered sooner, because the client's watch is likely to send another one.
        self._wants_commits_until_ms = 0

    def ask(self, source: bytes, query: LocalQuery, now: int) -> None:
        """Answer a local query immediately if possible, or hold it until something changes or it times out."""
        if self._scheduler.admits(WorkKind.ANSWER, source):
            self._ask(source, query, now)
        else:
            self._defer(source, query.number, query.body, partial(self._ask, source, query))

    def _defer(self, source: bytes, number: int, body: bytes, run: Callable[[int], None]) -> None:
        """Let the scheduler call `run` when it is this client's turn, or refuse the query if it is overloaded."""

        def refuse(error: Overloaded) -> None:
            self._reply(source, number, commands.encode_error(error))

        self._scheduler.defer(WorkKind.ANSWER, source, len(body), run, refuse)

    def _ask(self, source: bytes, query: LocalQuery, now: int) -> None:
        """Answer a query that the scheduler has admitted, or add its sender to the askers of a waiting query."""
        # An index that is already applied no longer matters, and replacing it with 0 lets more queries be coalesced.
        index = 0 if self._has_applied(query.applied_index) else query.applied_index
        question = (index, query.body)
        waiting = self._waiting.get(question)
        if waiting is None:
            reply = self._evaluate(question, BEGINNING)  # a new query has no known quiet period
            if reply is None and self._askers_count >= self._waits_max:
                reply = commands.encode_error(
                    Overloaded("too many local queries are waiting on this member; back off and retry")
                )
            if reply is not None:
                self._reply(source, query.number, reply)
                return
            waiting = _WaitingQuery(question, now + LONG_POLL_MS)
            self._waiting[question] = waiting
            self._index_by_topic(waiting)
            self._wants_commits_until_ms = waiting.until_ms
            self._log.wants_commits = True
            self.timer.no_later_than(waiting.until_ms)
        if (source, query.number) not in waiting.askers:
            self._askers_count += 1
            waiting.askers[source, query.number] = None

    def _has_applied(self, index: int) -> bool:
        """Return True if this member has applied the log up to `index`, knows a term, and is not loading a snapshot."""
        return self._log.term > 0 and self._machine.applied_index >= index and not self._machine.is_loading

    def _quiet_until(self, waiting: _WaitingQuery) -> MachineProgress:
        """
        Return the point in the log up to which nothing that the query watches has changed.

        Changes are tracked by topic, so nothing is known about a query without one, and the result is `BEGINNING`.
        """
        return BEGINNING if _ANY_CHANGE in waiting.topics else self._progress_at_settle

    def _evaluate(self, question: _Question, quiet: MachineProgress) -> bytes | None:
        """Return the reply to a query, or None if the query has to wait."""
        index, body = question
        return self._machine.query_unless_pending(body, quiet) if self._has_applied(index) else None

    def _index_by_topic(self, waiting: _WaitingQuery) -> None:
        """Index a waiting query by the data that it depends on, so that it is re-evaluated when that data changes."""
        index, body = waiting.question
        if self._has_applied(index):
            waiting.topics = self._machine.topics(body)
        else:
            waiting.topics = {_ANY_CHANGE: None}  # it is waiting for its index, which any entry may reach
        if self._machine.news is None:
            self._machine.news = {}  # start recording changes, for `settle`
        for topic, keys in waiting.topics.items():
            self._by_topic.setdefault(topic, {})[waiting] = keys

    def _remove_from_index(self, waiting: _WaitingQuery) -> None:
        for topic in waiting.topics:
            others = self._by_topic[topic]
            del others[waiting]
            if not others:
                del self._by_topic[topic]

    def settle(self, *, is_restored: bool = False) -> None:
        """
        Re-evaluate the waiting queries after the state has changed, and answer those that are ready.

        The machine records the changed keys of each topic in `Machine.news`, unless that is None. `is_restored` means
        that a snapshot has replaced the whole state, so any query may be affected.
        """
        if not self._waiting:
            self._machine.news = None  # stop recording changes
            return
        news, self._machine.news = self._machine.news, {}
        if is_restored:
            affected = list(self._waiting.values())
        else:
            changes: dict[object, list[bytes]] = {_ANY_CHANGE: [], **(news or {})}  # `_ANY_CHANGE` is always affected
            affected = list(dict.fromkeys(self._affected_by(changes)))  # without duplicates
        for waiting in affected:
            index, body = waiting.question
            if self._has_applied(index) and not self._machine.is_pending(body, self._quiet_until(waiting)):
                self._answer_and_remove(waiting)
            elif _ANY_CHANGE in waiting.topics:
                # The query may have been waiting for its log index. If that has now been applied, its real topics are
                # known, so index it under those.
                self._remove_from_index(waiting)
                self._index_by_topic(waiting)
        self._progress_at_settle = self._machine.progress

    def _affected_by(self, changes: dict[object, list[bytes]]) -> Iterator[_WaitingQuery]:
        """
        Yield the waiting queries that may be affected by `changes`, which has the changed keys of each topic.

        The check for each query must be very cheap, because thousands of them may be watching other keys of a busy map.
        """
        for topic, changed in changes.items():
            watchers = self._by_topic.get(topic)
            if watchers is None:
                continue
            changed.sort()
            changed_set = set(changed)
            for waiting, keys in watchers.items():
                if keys is None:  # any key
                    yield waiting
                elif isinstance(keys, frozenset):  # specific keys
                    if not keys.isdisjoint(changed_set):
                        yield waiting
                else:  # a range of keys
                    # Check whether the first changed key at or after `start` is inside the range.
                    start, stop = keys
                    place = bisect_left(changed, start)
                    if place < len(changed) and (stop is None or changed[place] < stop):
                        yield waiting

    def tick(self, now: int) -> None:
        """Answer the queries whose long poll has timed out."""
        timed_out = list(takewhile(lambda waiting: waiting.until_ms <= now, self._waiting.values()))
        for waiting in timed_out:
            index, _ = waiting.question
            if self._log.leader and self._has_applied(index):
                self._answer_and_remove(waiting)
            else:
                self._answer_and_remove(waiting, reply=_CANNOT_ANSWER)
        oldest = next(iter(self._waiting.values()), None)
        if oldest is not None:
            self.timer.set(oldest.until_ms)
        elif now < self._wants_commits_until_ms:
            self.timer.set(self._wants_commits_until_ms)
        else:
            self.timer.set(NEVER)
            self._log.wants_commits = False

    def _answer_and_remove(self, waiting: _WaitingQuery, reply: bytes | None = None) -> None:
        """
        Remove a waiting query, and send `reply` to all its askers. By default, compute the reply once from the state.

        The scheduler may make an asker wait for its turn, unless a small reply is already at hand. The reply is not
        kept in memory for such an asker, but computed again when its turn comes.
        """
        _, body = waiting.question
        quiet = self._quiet_until(waiting)
        self._remove_from_index(waiting)
        del self._waiting[waiting.question]
        self._askers_count -= len(waiting.askers)
        for source, number in waiting.askers:
            is_cheap = reply is not None and len(reply) <= SMALL_BYTES
            if is_cheap or self._scheduler.admits(WorkKind.ANSWER, source):
                if reply is None:
                    reply = self._machine.query(body, quiet=quiet)
                self._reply(source, number, reply)
            else:
                self._defer(source, number, body, partial(self._answer_deferred, source, number, body, quiet))

    def _answer_deferred(self, source: bytes, number: int, body: bytes, quiet: MachineProgress, now: int) -> None:
        reply = _CANNOT_ANSWER if self._machine.is_loading else self._machine.query(body, quiet=quiet)
        self._reply(source, number, reply)

    def _reply(self, source: bytes, number: int, reply: bytes) -> None:
        self._scheduler.charge(source, len(reply))
        self.replies.setdefault(source, []).append(LocalReply(number, reply))
