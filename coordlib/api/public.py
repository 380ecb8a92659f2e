"""The public names of `coordlib`, apart from its errors. The first use of any of them imports this module."""

from coordlib.api.base import ABSENT
from coordlib.api.cluster.async_cluster import AsyncCluster, connect_async
from coordlib.api.cluster.cluster import Cluster, connect, local
from coordlib.api.encoding.codec import Codec
from coordlib.api.ids.generators import AsyncIds, Ids
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.grants import Grant, GrantState, cancel_task
from coordlib.api.locks.lock import Lock
from coordlib.api.maps.async_map import AsyncMap
from coordlib.api.maps.batches import Delete, Equals, Put, Unchanged
from coordlib.api.maps.map import Map
from coordlib.api.maps.watches import Change
from coordlib.api.streams.aggregates import Aggregate
from coordlib.api.streams.event_decorator import event
from coordlib.api.streams.events import Event
from coordlib.api.streams.stream import ANY, EXISTS, NO_STREAM, AsyncStream, Stream
from coordlib.api.transactions.calls.service_errors import raises
from coordlib.api.transactions.transaction import AsyncTransaction, Transaction

__all__ = [
    "ABSENT",
    "ANY",
    "EXISTS",
    "NO_STREAM",
    "Aggregate",
    "AsyncCluster",
    "AsyncIds",
    "AsyncLock",
    "AsyncMap",
    "AsyncStream",
    "AsyncTransaction",
    "Change",
    "Cluster",
    "Codec",
    "Delete",
    "Equals",
    "Event",
    "Grant",
    "GrantState",
    "Ids",
    "Lock",
    "Map",
    "Put",
    "Stream",
    "Transaction",
    "Unchanged",
    "cancel_task",
    "connect",
    "connect_async",
    "event",
    "local",
    "raises",
]
