"""
Watches of eventual maps, which follow this process's replica and not the cluster.

The *replica* is this process's copy of the eventual maps. For each key it stores a *state*, which is *live* if it holds
a value, and otherwise records that the key was deleted. The empty state b"" stands for a key that has none.

A watch registers a `Watcher` with the replica, which records each changed key and its previous state in
`watcher.pending`. `Replica.collect_changes` moves these pairs to `watcher.ready`, from which the inherited iteration
reads them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from coordlib.api.base import NOT_GIVEN, K, Revision, V
from coordlib.api.encoding.codec import EVERYTHING, decode_key, encode_key, key_range
from coordlib.api.maps.changes import single_key_span
from coordlib.api.maps.eventual_contents import ContentsLoader, replica_of
from coordlib.api.maps.watches import CLOSE_CHECK_MS, AsyncWatch, Change, Watch, WatchBase
from coordlib.errors import ForkedError, NoQuorum, UsageError
from coordlib.eventual.clock import milliseconds_of
from coordlib.eventual.contents import Contents
from coordlib.eventual.replica import Replica
from coordlib.eventual.watcher import Watcher
from coordlib.operations.request import Join, OpGen, Request, wake_all

__all__ = ["AsyncEventualWatch", "EventualWatch"]


class _ReplicaWatchBase(WatchBase[K, V]):
    """
    The base class of `EventualWatch` and `AsyncEventualWatch`.

    `WatchBase` fetches changes from the cluster through a `MapFeed`. These watches need none, so this class does not
    call the constructor of `WatchBase`, and overrides the methods that would use the feed.

    Args:
        decode: Takes a key and its live state, and returns the value.
    """

    def __init__(
        self,
        loader: ContentsLoader,
        decode: Callable[[K, bytes], V],
        key: K,
        prefix: str | bytes | None,
        *,
        has_callback: bool,
    ) -> None:
        if key is not NOT_GIVEN and prefix is not None:
            raise UsageError("watch() accepts a key or a prefix, not both")
        self._node = loader.node
        self._name = loader.name
        self._loader = loader
        self._decode = decode
        span = EVERYTHING
        if key is not NOT_GIVEN:
            span = single_key_span(encode_key(key))
        elif prefix is not None:
            span = key_range(prefix)
        self._has_start = True  # there is no starting revision to fetch
        self._is_closed = False
        self._span = span
        # The states of the keys that were live before a fork or a restart, until the map has been downloaded again.
        self._earlier_states: dict[bytes, bytes] = {}
        if has_callback:
            self._attach_for_callback()
        else:
            self._attach(*loader.open())

    def _attach_for_callback(self) -> None:
        """
        Attach a watch that has a callback to the replica.

        First wait for the map to be downloaded, so that its existing keys are not reported as changes. If the download
        is late, the callback would receive only the keys that happen to arrive later. So in that case, report the keys
        that have already arrived too.
        """
        replica, contents = self._loader.open(wait=False)
        is_downloaded = self._wait_for_download(replica, contents)
        replica.check_strategy(contents)
        with replica.lock:
            self._attach(replica, contents)
            if not is_downloaded:
                for key in filter(contents.live, sorted(contents.listed_keys)):
                    self._watcher.changed(key, old=b"")  # as if the key had just been created

    def _wait_for_download(self, replica: Replica, contents: Contents) -> bool:
        """Wait for the map's keys on its first use. Return False if the wait times out or is not worth trying."""
        has_waited_for_any_map = any(other.was_awaited for other in list(replica.maps.values()))
        # The cluster's id is empty until this process has reached a member.
        if has_waited_for_any_map and not self._node.driver.cluster_uuid:
            return False  # do not wait again, or the timeouts of several watches would add up
        return self._loader.wait_on_first_use(contents)

    def _attach(self, replica: Replica, contents: Contents) -> None:
        watcher = Watcher(*self._span)
        self._replica = replica
        self._contents = contents
        self._watcher = watcher
        replica.watch(contents, watcher)

    def _resume(self) -> None:
        """
        Resume delivering changes to the callback.

        After a fork or a restart, the local replica is loaded from scratch, so the callback receives every key again.
        It then receives the removal of each key that only the previous replica had.
        """
        replica = self._node.driver.replica
        if replica is not self._replica:
            self._remember_live_keys()
            self._attach(replica, replica.open(self._name, self._loader.resolve))
        super()._resume()

    def _remember_live_keys(self) -> None:
        """Add the keys that the callback may believe to exist to `_earlier_states`."""
        # This does not take the replica's lock, which may never be released in a forked child.
        states = {key: state for key, (state, _) in self._contents.entries.copy().items()}
        states.update(self._watcher.pending)  # the callback has not received these changes
        states.update(self._watcher.ready)
        is_live = self._contents.strategy.is_live
        self._earlier_states |= {key: state for key, state in states.items() if state and is_live(state)}

    def _report_lost_keys(self) -> None:
        """Report the removal of the earlier keys that the downloaded map lacks."""
        with self._replica.lock:
            for key, state in self._earlier_states.items():
                if self._contents.live(key) is None:
                    self._watcher.changed(key, state)  # which ignores keys outside the watched range
            self._earlier_states = {}

    @property
    def revision(self) -> Revision:
        """The watch's revision, which is always 0 because eventual maps have no revisions."""
        return Revision(0)

    def close(self) -> None:
        self._is_closed = True
        self._node.background.pop(self, None)
        self._replica.unwatch(self._contents, self._watcher)

    def _interrupt(self) -> None:
        with self._replica.lock:
            self._watcher.wake_consumer()

    def __del__(self) -> None:
        if hasattr(self, "_watcher"):  # the constructor may have raised
            self.close()

    @property
    def _found(self) -> deque[Any]:
        """The undelivered changes, as (encoded key, previous state). `_to_item` looks up the key's current state."""
        return self._watcher.ready

    def _has_unfetched_changes(self) -> bool:
        return bool(self._watcher.pending or self._earlier_states)

    def _new_known_keys(self) -> None:
        """Return None, because the replica already has the keys."""

    def _wait_gen(self) -> OpGen[None]:
        """Wait until `watcher.ready` has a change, or the iteration has ended."""
        node = self._node
        replica = self._replica
        watcher = self._watcher

        def complete_on_change(step: Request) -> None:
            def complete() -> None:
                step.reply = b""
                wake_all([step])

            replica.collect_changes(watcher, complete)  # if there is no change yet, the next one calls `complete`
            if watcher.ready:
                complete()
            elif self._has_ended:  # the interruption came before `complete` was registered
                self._interrupt()

        while not watcher.ready and not self._has_ended:
            if replica_of(node) is not replica:
                raise ForkedError(
                    "this watch was started before a fork or a restart and no longer receives changes: start a new one"
                )
            if self._earlier_states and self._contents.is_loaded:
                self._report_lost_keys()
            # A `Join` step sends nothing. It passes itself to its callback, and waits until it is given a reply. At its
            # deadline it raises NoQuorum, which here only means that nothing has changed yet.
            with suppress(NoQuorum):
                yield Join(complete_on_change, node.clock() + CLOSE_CHECK_MS)
            replica.collect_changes(watcher, wake=lambda: None)  # this also unregisters the step's `complete`

    def _to_item(self, found: Any) -> Change[K, V]:
        key_data, old_state = found
        key: K = decode_key(key_data)
        strategy = self._contents.strategy
        new_state, _change_number = self._contents.entries.get(key_data, (b"", 0))
        new_if_live = new_state if new_state and strategy.is_live(new_state) else None
        old_if_live = old_state if old_state and strategy.is_live(old_state) else None
        time = datetime.fromtimestamp(milliseconds_of(strategy.time(new_state)) / 1000, UTC)
        value, previous = self._decode_values(key, new_if_live, old_if_live)
        return Change(Revision(0), time, key, value, previous)


class EventualWatch(_ReplicaWatchBase[K, V], Watch[K, V]):
    """The `Watch` that `EventualMap.watch` returns."""


class AsyncEventualWatch(_ReplicaWatchBase[K, V], AsyncWatch[K, V]):
    """The `AsyncWatch` that `AsyncEventualMap.watch` returns."""
