"""
The Prometheus metrics of a cluster object, which are served at /metrics or added to an application's own registry.

Operations, such as acquiring a lock, are measured as they run. All other values are read on each scrape from the node's
status (see `Cluster.stats`). Its keys vary:

* If this host has a member, the status is the member's, and that of this process's client is under "client". Otherwise
  it is the client's own status.
* "node" is missing if the node did not answer.
* If the cluster has several shards, the top level describes shard 0, and "shards" lists all statuses.
* "stuck_consumers", "consumer_groups" and "projections" describe the consumers of event streams.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from itertools import accumulate
from time import perf_counter
from typing import Any, Final

from prometheus_client import Counter, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector

from coordlib.errors import ConfigError, CoordError, LockTimeout
from coordlib.escaping import printable
from coordlib.monitoring.consumers import PARKED_COUNTED_MAX, Lag
from coordlib.monitoring.health import Status
from coordlib.operations.instruments import Finish, OperationName, Result

__all__ = ["Metrics"]

# These range from a read that the leader answers without asking other members, to a long wait for a lock.
BUCKETS_SECONDS: Final = (0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 60)
LOCK_BUCKETS_SECONDS: Final = (0.001, 0.005, 0.025, 0.1, 0.25, 1, 2.5, 5, 10, 30, 60, 300, 1800)

# Each row has the metric's name, its path in the status, and its help text. Names that end in "_total" are counters. If
# a name contains "_seconds", the status holds the value in milliseconds.
_NUMBERS: Final = (
    ("term", "term", "The latest term that this node has seen."),
    ("leader_changes_total", "counters.leader_changes", "New leaders that this node has seen."),
    ("commit_index", "commit_index", "The last log entry that is committed."),
    ("applied_index", "applied_index", "The last log entry that this member has applied."),
    ("snapshot_index", "snapshot_index", "The last log entry in the snapshot of this member."),
    ("requests_pending", "calls_pending", "Requests from this node that are awaiting a reply."),
    ("sessions_expired_total", "counters.expired", "Sessions that this member has expired as leader."),
    ("late_max_seconds", "late_ms_max", "The longest time for which the node thread did not run."),
    ("disk_free_bytes", "disk.free_bytes", "Free space in the file system of data_dir."),
    ("disk_size_bytes", "disk.size_bytes", "Size of the file system of data_dir."),
    ("events_room_bytes", "events.room_bytes", "Disk space for new events on this member. At 0, appends are refused."),
    ("events_damaged_files", "events.damaged_files", "Files of events that are damaged, and not repaired yet."),
    ("events_repaired_files_total", "events.repaired_files", "Damaged files of events that this member has repaired."),
    ("etcd_requests_total", "etcd.requests", "Requests from this member to etcd, excluding watches."),
    ("etcd_failures_total", "etcd.failures", "Requests to etcd that have failed."),
    ("etcd_request_seconds_total", "etcd.requests_ms", "Total duration of all requests to etcd."),
    ("etcd_batches_total", "counters.etcd_batches", "Batches of entries that this member has written to etcd."),
    ("state_bytes", "state.state_bytes", "Size of the replicated state."),
    ("history_bytes", "state.history_bytes", "Size of the history of all maps. At the limit, old changes are dropped."),
    ("transactions_committed_total", "counters.commits", "Commits that clients reported to this member as leader."),
    ("transactions_aborted_total", "counters.aborts", "Aborts that clients reported to this member as leader."),
    ("transactions_remembered", "transactions.committed", "Commits on record. At the limit, the oldest are dropped."),
    ("transactions_pending", "transactions.pending", "Commits with unfinished branches. Many are normal under load."),
    ("transactions_pending_oldest_seconds", "transactions.pending_oldest_ms", "Age of the oldest pending transaction."),
    ("transactions_heuristic", "transactions.heuristics", "Branches finished manually or unverified after a failover."),
    ("in_doubt_oldest_seconds", "transactions_here.in_doubt_oldest_ms",
     "Age of the oldest prepared branch of this process."),
)  # fmt: skip

# The "state" section of a status mixes counts of objects, such as locks, with the statistics that match this.
_NOT_AN_OBJECT_COUNT: Final = re.compile("^tx_|_bytes|_ms$|_index$|^(duplicates|errors|grants)$")


class Metrics(Collector):
    """
    The Prometheus collector of one cluster object. It is also the `Instrument` that measures its operations.

    Args:
        stats: A function that returns the current status.

    Raises:
        ConfigError: PROMETHEUS_MULTIPROC_DIR is set, but is not a writable directory.
    """

    def __init__(self, stats: Callable[[], Status]) -> None:
        self._stats = stats
        self._multiprocess_dir = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
        # Appending "/." makes the check fail for anything but a directory.
        if self._multiprocess_dir is not None and not os.access(f"{self._multiprocess_dir}/.", os.W_OK):
            raise ConfigError(
                f"PROMETHEUS_MULTIPROC_DIR={self._multiprocess_dir} is not a writable directory: create it"
            )
        self._durations = Histogram(
            "coordlib_operation_duration_seconds",
            "Duration of operations, as their callers see it.",
            ["operation"],
            buckets=BUCKETS_SECONDS,
            registry=None,
        )
        self._errors = Counter("coordlib_operation_errors", "Failed operations.", ["operation", "code"], registry=None)
        self._durations_of = cache(self._durations.labels)  # avoids looking up the label for each operation
        self._lock_waits = Histogram(
            "coordlib_lock_wait_seconds",
            "Time spent in the queue of a lock that was not free.",
            buckets=LOCK_BUCKETS_SECONDS,
            registry=None,
        )
        self._lock_holds = Histogram(
            "coordlib_lock_hold_seconds", "Time for which a lock was held.", buckets=LOCK_BUCKETS_SECONDS, registry=None
        )
        self._lock_timeouts = Counter("coordlib_lock_timeouts", "Waits for a lock that timed out.", registry=None)
        self._measured = (self._durations, self._errors, self._lock_waits, self._lock_holds, self._lock_timeouts)

    def begin(self, name: OperationName, target: str) -> Finish:
        """Start timing an operation, and return the function that the caller calls with its result."""
        return partial(self._record, name, perf_counter())

    def _record(self, name: OperationName, began: float, result: Result) -> None:
        seconds = perf_counter() - began
        if name == "locks.hold":
            self._lock_holds.observe(seconds)
        elif name == "locks.wait":
            self._lock_waits.observe(seconds)
            if result.failure == LockTimeout.code:
                self._lock_timeouts.inc()
        else:
            self._durations_of(name).observe(seconds)
            if result.failure:
                self._errors.labels(name, result.failure).inc()

    def describe(self) -> list[Metric]:
        """Return an empty list, so that registering the collector does not call `collect` and start the node."""
        return []

    def collect(self) -> Iterator[Metric]:
        try:
            status = self._stats()
        except CoordError:
            status = {}  # the scrape still succeeds, and reports `coordlib_up` as 0
        if "shards" in status:
            # Use the top level in place of the first entry of "shards". Both describe shard 0, but only the top level
            # also has the values of the cluster object as a whole, such as "transactions_here".
            yield from _shard_metrics([status, *status["shards"][1:]])
        else:
            yield from _node_metrics(status)
        yield _stuck_consumers_metric(status)
        yield from _consumer_metrics(status)
        yield from self._operation_metrics()

    def _operation_metrics(self) -> Iterator[Metric]:
        """Yield the measurements of operations. In Prometheus's multiprocess mode, they cover all worker processes."""
        if self._multiprocess_dir is None:
            for collector in self._measured:
                yield from collector.collect()
            return
        workers: Collector = MultiProcessCollector(None, self._multiprocess_dir)  # type: ignore[no-untyped-call]
        # The directory may also contain the application's own metrics.
        our_names = {metric.name for collector in self._measured for metric in collector.describe()}
        yield from (metric for metric in workers.collect() if metric.name in our_names)


def _stuck_consumers_metric(status: Status) -> Metric:
    stuck = GaugeMetricFamily(
        "coordlib_consumer_stuck",
        "1 while a projection or a consumer group is stuck in this process.",
        labels=["kind", "name", "error"],
    )
    for labels in status.get("stuck_consumers", ()):  # each item has the values of the three labels
        stuck.add_metric([printable(label) for label in labels], 1)
    return stuck


def _consumer_metrics(status: Status) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "coordlib_consumer_groups_readable", "1 if this scrape could read the groups.", "consumer_groups" in status
    )
    groups = {printable(group.name): group for group in status.get("consumer_groups", ())}
    workers = GaugeMetricFamily("coordlib_consumer_group_workers", "Running workers of this group.", labels=["group"])
    parked = GaugeMetricFamily(
        "coordlib_consumer_group_parked_events",
        f"Failed events that this group has set aside, counted up to {PARKED_COUNTED_MAX:,}.",
        labels=["group"],
    )
    held = GaugeMetricFamily(
        "coordlib_consumer_group_held_streams",
        "Streams that wait at a failed event or for a handler.",
        labels=["group"],
    )
    for name, group in groups.items():
        held.add_metric([name], group.held)
        workers.add_metric([name], group.workers)
        parked.add_metric([name], group.parked)
    yield from (workers, parked, held)
    yield from _lag_metrics("consumer_group", "group", {name: group.lag for name, group in groups.items()})
    yield from _lag_metrics("projection", "projection", status.get("projections", {}))


def _lag_metrics(kind: str, label: str, lags: dict[str, Lag]) -> Iterator[Metric]:
    events = GaugeMetricFamily(
        f"coordlib_{kind}_lag_events", f"Events of any type after the position of this {label}.", labels=[label]
    )
    seconds = GaugeMetricFamily(
        f"coordlib_{kind}_lag_seconds", f"Age of the oldest event after the position of this {label}.", labels=[label]
    )
    for name, lag in lags.items():
        events.add_metric([name], lag.events)
        seconds.add_metric([name], lag.age_ms / 1000)
    yield from (events, seconds)


def _node_metrics(status: Status) -> Iterator[Metric]:
    """Yield the metrics that come from one shard's status."""
    yield GaugeMetricFamily("coordlib_up", "1 if the node answers.", "node" in status)
    if "node" in status:
        yield from _leader_metrics(status)
        yield from _number_metrics(status)
        yield from _labelled_metrics(status)
        yield from _disk_metrics(status)
        yield from _log_metrics(status)


def _shard_metrics(statuses: Iterable[Status]) -> Iterable[Metric]:
    """Return the metrics of all shards, adding a `shard` label to each sample."""
    families: dict[str, Metric] = {}
    for index, status in enumerate(statuses):
        for metric in _node_metrics(status):
            family = families.setdefault(metric.name, Metric(metric.name, metric.documentation, metric.type))
            for sample in metric.samples:
                family.add_sample(sample.name, {**sample.labels, "shard": str(index)}, sample.value)
    return families.values()


def _leader_metrics(status: Status) -> Iterator[Metric]:
    if status.get("is_client"):
        has_leader = not status["problems"]  # a client reports problems only while it has no usable leader
    else:
        has_leader = bool(status.get("leader"))
    yield GaugeMetricFamily("coordlib_has_leader", "1 if this node has a leader.", has_leader)
    yield GaugeMetricFamily("coordlib_is_leader", "1 if this member leads.", status.get("role") == "leader")


def _number_metrics(status: Status) -> Iterator[Metric]:
    """Yield a metric for each row of `_NUMBERS` for which the status has a value."""
    for name, path, help_text in _NUMBERS:
        value = _value_at(status, path)
        if value is None:
            continue
        if "_seconds" in name:
            value /= 1000
        family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        yield family(f"coordlib_{name}", help_text, value)


def _value_at(status: Status, path: str) -> Any:
    """Return the value at `path`, which is "key" or "section.key", or None if the status has none."""
    section, _, key = path.rpartition(".")
    if section:
        return status.get(section, {}).get(key)
    if key in status:
        return status[key]
    # The top level may be the status of this host's member. A value that only clients have is then under "client".
    return status.get("client", {}).get(key)


def _log_metrics(status: Status) -> Iterator[Metric]:
    """Yield where the replicated log is stored, and the health of each etcd server if it is stored in etcd."""
    if not status.get("is_client"):
        kind = GaugeMetricFamily("coordlib_log_info", "Where the log is stored: raft or etcd.", labels=["log"])
        kind.add_metric([status.get("log", "raft")], 1)
        yield kind
    if "etcd" in status:
        up = GaugeMetricFamily(
            "coordlib_etcd_healthy", "1 if this server responds and has no alarm.", labels=["server"]
        )
        size = GaugeMetricFamily("coordlib_etcd_size_bytes", "Size of this server's database.", labels=["server"])
        for name, server in status["etcd"]["servers"].items():
            is_healthy = not server.get("problem") and not server.get("alarms")
            up.add_metric([name], is_healthy)
            if "size_bytes" in server:
                size.add_metric([name], server["size_bytes"])
        yield from (up, size)


def _labelled_metrics(status: Status) -> Iterator[Metric]:
    """Yield the metrics that have a sample for each member, kind of object, wire event or quota."""
    up = GaugeMetricFamily("coordlib_member_up", "1 if this node can reach the given member.", labels=["member"])
    for name, entry in status.get("members", {}).items():
        up.add_metric([name], entry["is_up"])

    objects = GaugeMetricFamily("coordlib_objects", "Objects in the replicated state.", labels=["kind"])
    for name, count in status.get("state", {}).items():
        if not _NOT_AN_OBJECT_COUNT.search(name):
            objects.add_metric([name], count)

    wire = CounterMetricFamily("coordlib_wire_events", "Frames, lost connections and bad input.", labels=["event"])
    for name, count in status.get("wire", {}).items():
        wire.add_metric([name], count)

    used = GaugeMetricFamily("coordlib_quota_used", "How much of this limit is used.", labels=["limit"])
    limits = GaugeMetricFamily(
        "coordlib_quota_limit", "The limit beyond which calls raise QuotaExceeded.", labels=["limit"]
    )
    for name, (amount, maximum) in status.get("quotas", {}).items():
        used.add_metric([name], amount)
        limits.add_metric([name], maximum)
    yield from (up, objects, wire, used, limits)


def _disk_metrics(status: Status) -> Iterator[Metric]:
    if disk := status.get("disk"):
        # The member counts the writes that took less than 1, 2, 4, ... ms, with a last bucket for longer ones.
        # Prometheus expects upper bounds in seconds, and cumulative counts.
        bounds = [str(2**power / 1000) for power in range(len(disk["writes"]) - 1)]
        yield HistogramMetricFamily(
            "coordlib_disk_write_duration_seconds",
            "Duration of a write to the log, with its fdatasync.",
            buckets=list(zip([*bounds, "+Inf"], accumulate(disk["writes"]), strict=True)),
            sum_value=disk["writes_ms"] / 1000,
        )
