"""
A simulated etcd, and cluster members that use it to store their log.

etcd is modelled as a single linearizable store, because its consensus protocol is assumed to be correct. The simulation
injects only failures that an etcd client can observe. Requests and replies can be lost, and a request can arrive after
it has timed out. Leases can expire early. Watches can lag, or be cancelled by a compaction.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Any, Final

from coordlib.config.model import MemberSettings
from coordlib.node.etcd_log.kernel import EtcdKernel
from coordlib.node.etcd_log.layout import EtcdGen
from coordlib.node.etcd_log.requests import (
    DeleteOp,
    EtcdReply,
    EtcdRequest,
    Failed,
    GetOp,
    GrantLease,
    Item,
    LeaseReply,
    PutOp,
    RenewLease,
    Txn,
    TxnReply,
    WatchRange,
    WatchReply,
)
from coordlib.node.member.disk import DiskAgent
from coordlib.storage.memory import MemoryStorage
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.network import Network
from coordlib.testing.simulation.processes import cluster_keys
from coordlib.testing.simulation.unencrypted import CLUSTER
from coordlib.testing.simulation.violation import Violation

__all__ = ["EtcdProcess", "SimulatedEtcd"]

REQUEST_SIZE_BYTES_MAX: Final = 1536 * 1024
OPERATIONS_MAX: Final = 128
TIMEOUT_MS: Final = 1000
LATE_MS_MAX: Final = 3000


class SimulatedEtcd:
    """
    An in-memory etcd with transactions, leases, watches and injectable faults.

    Attributes:
        values: The stored value of each key.
        keys: The cryptographic keys that newly started members use.
        on_commit: Called with the changes of each transaction.
        down_until_ms: Until this time etcd has no quorum, so it answers no requests and expires no leases.
        full_until_ms: Until this time etcd refuses all puts.
        loss: Maps a member's name to `(until_ms, probability)`. Until that time, each message between the member and
            etcd is lost or delayed with that probability.
    """

    def __init__(self, world: Network) -> None:
        self.values: dict[bytes, bytes] = {}
        self.keys = cluster_keys()
        self.on_commit: Callable[[list[Item]], None] = lambda items: None
        self.revision = 1
        self._world = world
        self._chance = world.choices.stream("etcd")
        self._sorted: list[bytes] = []
        self._leases: dict[int, tuple[int, int]] = {}  # lease -> (TTL in seconds, time of the last renewal)
        self._lease_of: dict[bytes, int] = {}
        self._history: list[list[Item]] = []  # the changes of each revision since the last compaction
        self._watches: dict[EtcdProcess, tuple[int, WatchRange]] = {}
        self.down_until_ms = self.full_until_ms = 0
        self.loss: dict[str, tuple[int, float]] = {}

    def heal(self) -> None:
        self.down_until_ms, self.full_until_ms = min(self.down_until_ms, self._world.now), 0
        self.loss.clear()

    # -- the network

    def start_member(self, world: Network, name: str) -> EtcdProcess:
        """Start a member that keeps its log in this etcd."""
        return EtcdProcess(world, name, self)

    def send(self, process: EtcdProcess, number: int, request: EtcdRequest) -> None:
        world, chance = self._world, self._chance
        delay_ms = process.lag_ms + 1 + world.delay()
        if self._is_lost(process):
            world.after(chance.choice((1, TIMEOUT_MS)), process.replied, number, Failed("etcd does not answer"))
            if not isinstance(request, WatchRange) and chance.random() < 0.7:
                world.after(delay_ms + int(LATE_MS_MAX ** chance.random()), self._arrive_unanswered, request)
        elif isinstance(request, WatchRange):
            world.after(delay_ms, self._watch, process, number, request)
        else:
            world.after(delay_ms, self._arrive, process, number, request)

    def _is_lost(self, process: EtcdProcess) -> bool:
        until_ms, share = self.loss.get(process.name, (0, 0.0))
        now = self._world.now
        return now < self.down_until_ms or (now < until_ms and self._chance.random() < share)

    def _arrive(self, process: EtcdProcess, number: int, request: EtcdRequest) -> None:
        self._world.after(self._world.delay(), process.replied, number, self.carry_out(request))

    def _arrive_unanswered(self, request: EtcdRequest) -> None:
        if self._world.now >= self.down_until_ms:
            self.carry_out(request)

    # -- the store

    def carry_out(self, request: EtcdRequest) -> Any:
        """Execute a request other than a watch, and return the reply."""
        assert not isinstance(request, WatchRange)
        if isinstance(request, Txn):
            return self._transact(request)
        if isinstance(request, GrantLease):
            lease = self._world.next_serial()
            self._leases[lease] = (request.ttl_seconds, self._world.now)
            self._expire(lease)
            return LeaseReply(lease, request.ttl_seconds)
        if isinstance(request, RenewLease) and request.lease in self._leases:
            ttl_seconds, _ = self._leases[request.lease]
            self._leases[request.lease] = (ttl_seconds, self._world.now)
            return LeaseReply(request.lease, ttl_seconds)
        self._revoke(request.lease)
        return LeaseReply(request.lease, 0)

    def run(self, operation: EtcdGen[Any]) -> Any:
        """Execute all requests of `operation` without simulating the network, and return its result."""
        reply = None
        try:
            while True:
                reply = self.carry_out(operation.send(reply))
        except StopIteration as stop:
            return stop.value

    def _transact(self, txn: Txn) -> EtcdReply:
        puts = [operation for operation in txn.operations if isinstance(operation, PutOp)]
        size_bytes = sum(len(put.key) + len(put.value) for put in puts)
        if size_bytes > REQUEST_SIZE_BYTES_MAX or len(txn.operations) > OPERATIONS_MAX:
            raise Violation("request limit", f"a request has {size_bytes} bytes and {len(txn.operations)} operations")
        if puts and self._world.now < self.full_until_ms:
            return Failed("etcd is full", is_full=True)
        if any(self.values.get(key, b"") != value for key, value in txn.conditions):
            return TxnReply(self.revision, False, ())
        if any(put.lease and put.lease not in self._leases for put in puts):
            return Failed("the lease has ended")
        found: list[Item] = []
        changes: list[Item] = []
        for operation in txn.operations:
            if isinstance(operation, GetOp):
                keys = self._sorted[self._range(operation)][: operation.limit or None]
                found += [Item(key, self.values[key]) for key in keys]
            elif isinstance(operation, PutOp):
                if operation.key not in self.values:
                    insort(self._sorted, operation.key)
                self.values[operation.key], self._lease_of[operation.key] = operation.value, operation.lease
                changes.append(Item(operation.key, operation.value))
            else:
                for key in self._sorted[self._range(operation)]:
                    del self.values[key], self._lease_of[key]
                    changes.append(Item(key, b""))
                del self._sorted[self._range(operation)]
        if changes:
            self.revision += 1
            self._history.append(changes)
            self.on_commit(changes)
            for process in list(self._watches):
                self._notify_watcher(process, changes)
        return TxnReply(self.revision, True, tuple(found))

    def _range(self, keys: GetOp | DeleteOp) -> slice:
        return slice(bisect_left(self._sorted, keys.key), bisect_left(self._sorted, keys.end or keys.key + b"\0"))

    # -- leases

    def _expire(self, lease: int) -> None:
        if lease in self._leases:
            ttl_seconds, renewed_ms = self._leases[lease]
            left_ms = max(renewed_ms, self.down_until_ms) + 1000 * ttl_seconds - self._world.now
            if left_ms > 0:
                self._world.after(min(left_ms, 1000 * ttl_seconds), self._expire, lease)
            else:
                self._revoke(lease)

    def _revoke(self, lease: int) -> None:
        if self._leases.pop(lease, None):
            self._transact(Txn((), tuple(DeleteOp(key) for key, own in self._lease_of.items() if own == lease)))

    def end_lease_of(self, key: bytes) -> None:
        self._revoke(self._lease_of.get(key, 0))

    # -- watches

    def compact(self) -> None:
        """Simulate a compaction: discard the history of changes, and cancel every watch."""
        self._history.clear()
        for process in list(self._watches):
            self._end_watch(process)

    def _watch(self, process: EtcdProcess, number: int, watch: WatchRange) -> None:
        self._watches[process] = max(self._watches.get(process, (0, watch)), (number, watch))
        skipped = len(self._history) - (self.revision + 1 - watch.revision)
        if skipped < 0:
            self._end_watch(process)
        elif self._watches[process][0] == number:
            self._notify_watcher(process, [item for changes in self._history[skipped:] for item in changes])

    def _notify_watcher(self, process: EtcdProcess, changes: list[Item]) -> None:
        number, watch = self._watches[process]
        items = tuple(item for item in changes if watch.key <= item.key < watch.end)
        if not process.is_up or (items and self._is_lost(process)):
            self._end_watch(process)
        elif items:
            process.watched_ms = max(process.watched_ms, self._world.now + self._world.delay())
            self._world.at(process.watched_ms, process.replied, number, WatchReply(items))

    def _end_watch(self, process: EtcdProcess) -> None:
        number, _ = self._watches.pop(process)
        self._world.after(TIMEOUT_MS, process.replied, number, Failed("the watch has ended"))


class EtcdProcess(MemberProcess):
    """A member whose log is in etcd. It does not use its disk."""

    kernel: EtcdKernel  # type: ignore[assignment]

    def __init__(self, world: Network, name: str, etcd: SimulatedEtcd) -> None:
        self._init_process(world, name)
        self.fs = world.disks[name]
        self.watched_ms = 0  # the arrival time of the latest watch reply, which keeps the replies in order
        self._etcd = etcd
        settings = MemberSettings(
            cluster=CLUSTER,
            node=name,
            members={name: world.members[name]},
            secrets=(),
            data_dir=None,
            timing=self.timing,
            tuning=self.tuning,
        )
        self.kernel = self._kernel = EtcdKernel(
            settings,
            keys=etcd.keys,
            replica=self.replica,
            random_bytes=self.chance.randbytes,
            watch_process=self._watch_process,
            wall_offset_ms=self._wall_offset_ms,
            wire_status=dict,  # a simulated member reports only its kernel's status and problems
            why_no_quorum=list,
            clock=self.clock,
            now=self.clock(),
            limits=world.limits,
            on_applied=self._applied,
        )
        self._storage = MemoryStorage(node_id=name, cluster_name=CLUSTER, new_disk_id=self.kernel.run_id)
        self._disk = DiskAgent(self._storage, 0)
        self.transport.bind(settings.endpoint)
        self._links = self._make_links(self.kernel, CLUSTER, self.kernel.run_id)
        if self.observer is not None:
            self.observer.started(self, None)
        self.wake()

    @property
    def transfers(self) -> int:
        return 0

    def _carry_out(self, kernel: Any, now: int) -> None:
        super()._carry_out(kernel, now)
        for number, request in kernel.log.take_requests():
            self.count_send()
            self._etcd.send(self, number, request)

    def replied(self, number: int, reply: EtcdReply) -> None:
        self.kernel.log.replied(number, reply)
        self.wake()
