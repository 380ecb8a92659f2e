"""
The work of the fixtures `coordlib_clean_slate` and `coordlib_empty_maps`, which remove the data of earlier tests.

With `pytest --coordlib-local`, all tests share one cluster. We remove its data with ordinary commands, so that the
application's cluster objects, services and workers keep running. Two things in the nodes of those cluster objects have
to catch up with the removals before the next test starts:

* Local copies of maps. A sequential map is read from a copy that follows the cluster's log. An eventual map is read
  and written in the node's replica, which exchanges changes with the members in the background.
* *Handlers*, which are the application's callbacks for watches and consumers. A *consumer* handles the events of
  streams, and stores its *position* to remember how far it has got. A projection is one kind of consumer.

A new member for each test would end the sessions of wider fixtures. There is no command that resets the state, because
every production cluster would carry it, and caches rely on versions never repeating.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from types import ModuleType
from typing import Final

import pytest

from coordlib.api.activities import ActivityKind
from coordlib.api.cluster.node import ClusterNode, existing_nodes
from coordlib.api.consumers.group_state import HOLDS_SECTION, GroupKeys
from coordlib.api.consumers.parked_events import discard_gen
from coordlib.api.consumers.runner import WorkerActivity
from coordlib.api.encoding.codec import decode_key
from coordlib.api.maps.changes import revision_gen
from coordlib.api.maps.own_writes import wait_for_own_write_gen
from coordlib.api.stored_names import NameUse
from coordlib.cbor import decode, encode
from coordlib.eventual.log import KeyChange, Place
from coordlib.eventual.strategies import STRATEGIES
from coordlib.key_prefixes import name_in, split_key
from coordlib.machine.counters import Counters
from coordlib.machine.map_replies import MapRow
from coordlib.machine.maps import Maps
from coordlib.machine.stream_replies import EventSpan, StreamRow
from coordlib.machine.streams import Streams
from coordlib.operations.request import OpGen, Request
from coordlib.testing.isolation import PluginClient
from coordlib.wire.messages import Piece, RequestKind

__all__ = ["CleanSlate"]

ROUNDS_MAX: Final = 10
"""The maximum number of times that the data is removed, because handlers or other threads may never stop writing."""

WAIT_SECONDS_MAX: Final = 30.0
POLL_SECONDS: Final = 0.01

_DATA_MAPS: Final = (b"coordlib.barrier", b"coordlib.latch", b"coordlib.parked", b"coordlib.tracking")
"""
The internal maps that hold the application's data, and are therefore cleared together with its own maps.

The other internal maps hold leases and similar claims, which `isolation` releases, or the positions of consumers.
"""

_POSITION_MAPS: Final[dict[bytes, Callable[[str], str]]] = {
    # Each key starts with the consumer's name. A projection appears under "coordlib.projection.NAME".
    b"coordlib.consumers": lambda key: name_in(key.removeprefix(HOLDS_SECTION)).removeprefix("coordlib.projection."),
    # The keys have the forms "NAME", "NAME@VIEW", "whole:NAME@MAP" and "types:NAME@MAP".
    b"coordlib.projections": lambda key: key.removeprefix("whole:").removeprefix("types:").partition("@")[0],
}
"""The maps that hold the positions of consumers, each with a function that returns the consumer's name for a key."""

_NOWHERE: Final = Place(0, 0)
"""A dummy sender for `Replica.merge`, which records the peer that each change came from."""


class CleanSlate:
    """A pytest plugin that removes the data of the cluster that `client` is connected to."""

    def __init__(self, client: PluginClient) -> None:
        self._client = client
        self._imported_names: dict[ClusterNode, frozenset[NameUse]] = {}
        self._test_modules: set[str] = set()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        # A node remembers which class uses each name of an event type or a category, and objects to a second class with
        # the same name. `clean` makes it forget the classes that tests define. It keeps all that were used while the
        # application was imported, so that a test still reveals a clash with them.
        self._imported_names = {node: node.stored_names.uses() for node in existing_nodes()}
        for item in session.items:
            if isinstance(item, pytest.Function) and item.module is not None:
                self._test_modules.update([item.module.__name__, item.function.__module__])  # a test may be inherited
        plugins = session.config.pluginmanager.get_plugins()  # these include each conftest.py
        self._test_modules.update(plugin.__name__ for plugin in plugins if isinstance(plugin, ModuleType))

    def clean(self) -> None:
        """Remove all data, and wait for this process to catch up. Fail the test if a handler does not."""
        for node in existing_nodes():
            node.stored_names.reset(self._imported_names.get(node, ()), self._test_modules)
        if not self._client.is_in_use():
            return
        # Let the handlers finish with the last test's data first, because they may write more. Delete the streams even
        # before that, so that we need not wait for the consumers to handle events that they have not fetched yet.
        self._delete_streams()
        self._wait_for_handlers()
        # A watch may react to the removals with new writes, so repeat until a round finds nothing to remove.
        for _ in range(ROUNDS_MAX):
            removed = self._delete_streams()
            removed += self._clear_maps(_DATA_MAPS)
            removed += self._reset_counters()
            removed += self._clear_eventual_maps()
            if not removed:
                break
            self._wait_for_handlers()
        self._reset_positions()
        self._keep_all_events()

    def empty_maps(self) -> None:
        """Clear only the application's own maps, and this process's copies of them."""
        if not self._client.is_in_use():
            return
        self._clear_maps(internal_maps=())
        self._clear_eventual_maps()
        for node in self._running_nodes():
            _update_sequential_maps(node)

    # -- the cluster's data; each method returns the number of things that it has removed

    def _delete_streams(self) -> int:
        streams = list(self._client.rows(Streams.listing.encode))
        for shard, row in streams:
            stream = StreamRow.from_fields(row)
            self._client.ask(RequestKind.COMMAND, Streams.delete.encode(stream.name), shard)
        return len(streams)

    def _clear_maps(self, internal_maps: Collection[bytes]) -> int:
        """Clear the application's own maps, and those of coordlib's maps that are listed in `internal_maps`."""
        maps = []
        for shard, fields in self._client.rows(Maps.listing.encode):
            row = MapRow.from_fields(fields)
            is_application_data = row.name in internal_maps or not row.name.startswith(b"coordlib.")
            if row.key_count and is_application_data:
                maps.append((shard, row.name))
        for shard, name in maps:
            self._client.ask(RequestKind.COMMAND, Maps.clear.encode(name), shard)
        return len(maps)

    def _reset_counters(self) -> int:
        counters = list(self._client.rows(Counters.listing.encode))
        for shard, (name, _value) in counters:
            self._client.ask(RequestKind.COMMAND, Counters.set.encode(name, 0), shard)
        return len(counters)

    def _clear_eventual_maps(self) -> int:
        """Remove every key of the eventual maps through the plugin's replica, and update the application's replicas."""
        # Send the application's latest writes to the member, so that `_eventual_rows` includes them.
        nodes = self._running_nodes()
        for node in nodes:
            node.run(_flush_gen(node))

        # Load the keys into the plugin's replica, and remove them there.
        plugin_node = self._client.connect()._node
        plugin_replica = plugin_node.driver.replica
        # A removed key still has a state, its tombstone. Only the map's merge strategy can tell that from the state of
        # a live key. The first byte of the map's id identifies the strategy.
        live_rows = [row for row in self._eventual_rows() if STRATEGIES[row.map[0]].is_live(row.state)]
        plugin_replica.merge(live_rows, _NOWHERE)
        deletions = []
        for map_id, key, _state in live_rows:
            eventual_map = plugin_replica.maps[map_id]
            plugin_replica.write(eventual_map, key, eventual_map.strategy.remove)
            tombstone, _ = eventual_map.entries[key]
            deletions.append(KeyChange(map_id, key, tombstone))
        plugin_node.run(_flush_gen(plugin_node))

        # The application's replicas would receive the removals anyway, but possibly after the next test has started.
        for node in nodes:
            replica = node.driver.replica
            replica.merge([row for row in deletions if row.map in replica.maps], _NOWHERE)
        return len(live_rows)

    def _eventual_rows(self) -> Iterator[KeyChange]:
        """
        Yield the keys of all eventual maps, with their states.

        We read them from a backup, because no other request lists the maps that this process has not opened. A backup
        is fetched in numbered pieces. The first reply names the backup, and an empty piece marks the end.
        """
        ask = partial(self._client.ask, RequestKind.BACKUP, shard=0)
        number = 0
        backup_name, piece = ask(encode((number, "")))
        while piece:
            kind, *fields = decode(piece)
            if kind == Piece.EVENTUAL:
                rows = fields[0]
                yield from map(KeyChange._make, rows)
            number += 1
            backup_name, piece = ask(encode((number, backup_name)))

    # -- consumers

    def _reset_positions(self) -> None:
        """Delete the positions of all consumers, except those that are running here and have just caught up."""
        running: set[str] = set()
        for node in self._running_nodes():
            running.update(worker.runner.name for worker in _workers_of(node))
        for entry in self._client.entries(_POSITION_MAPS):
            consumer_of = _POSITION_MAPS[entry.map]
            if consumer_of(decode_key(entry.key)) not in running:
                self._client.ask(RequestKind.COMMAND, Maps.delete.encode(entry.map, entry.key), entry.shard)
            elif found := split_key(entry.key, HOLDS_SECTION):  # a running group must be told to resume the stream
                name, position = found
                keys = GroupKeys(self._client.connect()._node, name)
                keys.node.run(discard_gen(keys, int(position)))

    def _keep_all_events(self) -> None:
        """Remove any limit that an earlier test has set on the retention of events."""
        span = EventSpan(*self._client.ask(RequestKind.QUERY, Streams.span.encode(), shard=0))
        if span.keep_events or span.keep_ms:
            self._client.connect().admin.keep_events()

    # -- this process

    def _running_nodes(self) -> list[ClusterNode]:
        """Return the nodes of this process's running cluster objects that use the same cluster."""
        uuid = self._client.connect()._node.cluster_uuid
        return [node for node in existing_nodes() if node.is_open and node.is_launched() and _works_in(node, uuid)]

    def _busy_handlers(self) -> list[str]:
        busy: list[str] = []
        for node in self._running_nodes():
            busy.extend(_unfinished_work(node))
        return busy

    def _wait_for_handlers(self) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while busy := self._busy_handlers():
            if time.monotonic() > deadline:
                pytest.fail(
                    f"coordlib_clean_slate has waited {WAIT_SECONDS_MAX:g} s for {', '.join(busy)} to catch up. Close "
                    "it in the test or fixture that started it",
                    pytrace=False,
                )
            time.sleep(POLL_SECONDS)


def _works_in(node: ClusterNode, cluster_uuid: bytes) -> bool:
    """Return True if `node` belongs to the given cluster and has not failed."""
    return node.driver.cluster_uuid == cluster_uuid and node.driver.fatal is None


def _flush_gen(node: ClusterNode) -> OpGen[None]:
    """Wait until the member has the node's writes to eventual maps."""
    if written := node.driver.replica.written:  # the number of the latest local write, or 0 if there is none
        yield Request(RequestKind.FLUSH, b"", node.clock() + node.request_timeout_ms, sequence=written)


def _workers_of(node: ClusterNode) -> list[WorkerActivity]:
    return [activity for activity in node.activities if isinstance(activity, WorkerActivity)]


def _update_sequential_maps(node: ClusterNode) -> None:
    """Wait until the node's copies of sequential maps have reached the cluster's current revision."""
    for shard in node.shards:
        if copied_maps := list(shard.maps.wanted):
            revision = shard.run(revision_gen(shard))
            # Wait as if the node had just written at that revision itself.
            shard.run(wait_for_own_write_gen(shard, copied_maps, revision))


def _unfinished_work(node: ClusterNode) -> Iterator[str]:
    """
    Bring the node's sequential maps up to date, and yield the names of the handlers that we must wait for.

    Skip a handler that has failed or is overdue. Also skip a handler that needs the current thread, and so cannot
    finish while we wait. Its `runs_in_parallel` is False.
    """
    _update_sequential_maps(node)
    yield from (repr(watch) for watch in list(node.background) if watch._has_backlog())
    for worker in _workers_of(node):
        if worker.runs_in_parallel and worker.runner.error is None and worker.runner._has_backlog():
            yield worker.name
    # Check the running handlers after the backlogs. A handler is recorded as running before its work leaves the
    # backlog, so in this order we cannot miss work that moves from one to the other between the two checks.
    for activity in node.activities:
        if activity.kind not in (ActivityKind.HANDLER, ActivityKind.HOOK):
            continue
        if activity.is_running and activity.runs_in_parallel and not activity.is_overdue(node.clock()):
            yield activity.name
