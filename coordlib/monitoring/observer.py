"""
The client with which the command line and the status page ask the members about themselves.

Unlike an application's client, it opens no session, so it writes nothing to the log and works without a quorum.

A new client cannot tell a member that is down from one that it has not connected to yet, so it keeps asking for missing
statuses during a short *settling* period.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self, TypeVar

from coordlib.config.model import ClientSettings
from coordlib.machine import commands
from coordlib.monitoring.comparison import StateComparison
from coordlib.monitoring.health import Status, Survey
from coordlib.monitoring.hosts import ListedHost, foreign_endpoints
from coordlib.node.client.driver import ClientDriver
from coordlib.operations.parallel import do_all
from coordlib.operations.request import Failure, OpGen, Request, Together, run
from coordlib.sharding import endpoint_of
from coordlib.wire.messages import RequestKind

__all__ = ["MonitoringClient"]

T = TypeVar("T")

SETTLE_MS: Final = 1000
"""How long a new client waits for its connections before it treats unconnected members as unresponsive."""

DIGEST_REPLY_SECONDS: Final = 3.0
"""How long `compare_states` waits for each round of replies. A busy member may queue a query for this long."""

SILENCES_MAX: Final = 10
"""The number of consecutive unanswered queries after which `check_events` stops waiting for a member."""


class MonitoringClient:
    """
    A client that stays connected to all members in order to query their status. Thread-safe.

    Each instance talks to one shard. The instance for shard 0 owns those for the other shards (see `shards`).

    `survey` and `surveys` collect the statuses, and `query` and `ask_gen` read the replicated state. `check_hosts`,
    `check_events` and `compare_states` are slower checks that an operator requests.

    Entering a `with` block waits until one member responds, and raises `StartError` if none does.

    Args:
        others: The settings for the other shards. By default they are derived from `settings` and from the number of
            shards that the members report.
    """

    def __init__(self, settings: ClientSettings, *others: ClientSettings) -> None:
        self._others = [MonitoringClient(other) for other in others]
        self._lock = threading.Lock()  # keeps two threads from both creating `_others`
        self._timeout_ms = settings.timing.request_timeout_ms
        self._hosts: list[ListedHost] = []  # the answers that `check_hosts` has received
        self._connect(settings)

    def _connect(self, settings: ClientSettings) -> None:
        self._settings = settings
        self.driver = ClientDriver(settings, wants_session=False)
        self.driver.begin()  # connects in the background, whereas `driver.start` also waits
        self._settling_end_ms = 0  # the time at which `SETTLE_MS` ends, or 0 until `_begin_settling` is called

    def __enter__(self) -> Self:
        try:
            self.driver.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self, *_: object) -> None:
        """Disconnect from all shards. Ignore the arguments that a cluster object passes when it closes a component."""
        self.driver.stop(0)
        for other in self.shards[1:]:
            other.close()

    @property
    def shards(self) -> list[MonitoringClient]:
        """The monitoring clients of all known shards, starting with this one."""
        settings = self._settings
        count = self.driver.shard_count
        with self._lock:
            # If the settings name a Raft group, this client is for that shard alone. Otherwise, create the clients of
            # the other shards once the members have reported how many there are.
            if settings.group is None and not self._others and self.driver.is_running:
                self._others = [MonitoringClient(settings.for_shard(index, count)) for index in range(1, count)]
        return [self, *self._others]

    def check_hosts(self, node: str = "") -> None:
        """
        Ask each endpoint in the settings which cluster it belongs to, so that later surveys report non-members.

        If there are several clusters, observe the one that `foreign_endpoints` chooses, instead of the first to answer.
        Call this before any other method, and before sharing this client between threads.

        Args:
            node: The name of this host's member, if it has one.
        """
        self._begin_settling()
        hosts = _in_parallel(partial(self._ask_host, endpoint) for endpoint in self._settings.endpoints)
        self._hosts = [host for host in hosts if host.status or host.rejection]
        if foreign := foreign_endpoints(self._hosts, node):
            for index, shard in enumerate([self, *self._others]):
                shard._reconnect_without([endpoint_of(endpoint, index) for endpoint in foreign])

    def _ask_host(self, endpoint: str) -> ListedHost:
        """Return the answer of the host at `endpoint`. If it is silent, the result has no status and no rejection."""
        # Each host needs its own client, because a client talks to only one cluster, and to one member of each name.
        settings = replace(self._settings, endpoints=(endpoint,), name="", group=None)
        driver = ClientDriver(settings, wants_session=False, discovers_members=False)
        driver.begin()
        try:
            status = self._wait_for_status(driver, endpoint)
            if status is not None:
                return ListedHost(endpoint, status)
            client_stats = driver.stats()
        finally:
            driver.stop(0)
        # The host counts as merely silent if the main driver has reached it, or if its name could not be resolved.
        if self._has_reached(endpoint) or client_stats["wire"].get("handshake-no-address"):
            return ListedHost(endpoint, status={})
        return ListedHost(endpoint, status={}, rejection=client_stats["wire_problems"].get(endpoint, ""))

    def _wait_for_status(self, host_driver: ClientDriver, endpoint: str) -> Status | None:
        """Keep asking the host at `endpoint` for its status. Return None if it does not answer in time."""
        while True:
            # Give a slow host more time than an address at which nothing listens.
            is_listening = self._has_reached(endpoint) or host_driver.has_connection(self._timeout_ms / 1000)
            extra_ms = self._timeout_ms if is_listening else 0
            is_last_attempt = host_driver.clock() >= self._settling_end_ms + extra_ms
            if statuses := host_driver.ask_status(self._timeout_ms / 1000):
                (status,) = statuses.values()
                return status
            if is_last_attempt:
                return None
            time.sleep(0.01)

    def _has_reached(self, endpoint: str) -> bool:
        """Return True if this client's main driver has reached a member at `endpoint`."""
        return endpoint in self.driver.names

    def _reconnect_without(self, unwanted: Sequence[str]) -> None:
        self.driver.stop(0)
        endpoints = tuple(endpoint for endpoint in self._settings.endpoints if endpoint not in unwanted)
        self._connect(replace(self._settings, endpoints=endpoints))

    def _begin_settling(self) -> None:
        """Start the period in which the members have to connect, unless it has already started."""
        if not self._settling_end_ms:
            self._settling_end_ms = self.driver.clock() + min(SETTLE_MS, self._timeout_ms)

    def surveys(self) -> list[Survey]:
        """
        Ask every member for its status, and return one `Survey` for each shard.

        The shards are queried in parallel, because each query may have to wait for unresponsive members.
        """
        if self._others:  # the other shards are already known
            return _in_parallel(shard.survey for shard in self.shards)
        first = self.survey()  # this reveals the number of shards
        return [first, *_in_parallel(shard.survey for shard in self.shards[1:])]

    def survey(self) -> Survey:
        """Ask every member for its status in this shard, and return the responses as a `Survey`."""
        self._begin_settling()
        while True:
            begin_ms = self.driver.clock()
            survey = self._survey_once(begin_ms)
            # Until the cluster is formed, the statuses do not list its members, so more answers may yet arrive.
            is_formed = survey.newest.get("is_formed")  # according to the most up-to-date member
            is_complete = is_formed and not survey.silent
            if is_complete or begin_ms >= self._settling_end_ms:
                return survey
            time.sleep(0.05)

    def _survey_once(self, begin_ms: int) -> Survey:
        statuses = self.driver.ask_status(self._timeout_ms / 1000)
        client_stats = self.driver.stats()
        mismatches = client_stats["mismatches"]  # the members that answer for another cluster or shard
        wire_problems = client_stats["wire_problems"]
        reasons = client_stats["problems"][1:]  # the first line only says that there is no contact with a leader
        return Survey(
            cluster=self._settings.cluster,
            # A member of another cluster may have been asked before the client recognised it.
            statuses={name: status for name, status in statuses.items() if name not in mismatches},
            connection_problems=[*reasons, *wire_problems.values()],
            duration_ms=self.driver.clock() - begin_ms,
            has_contact=bool(client_stats["connected"] or mismatches or wire_problems),
            hosts=self._hosts,
        )

    def check_events(self) -> Survey:
        """
        Ask the members to verify and repair their stored events in this shard, and wait until they have finished.

        The returned survey includes only the members that completed the check.
        """
        self.survey()  # waits for the connections
        # This query starts the check. The later ones only poll its progress, in the "events" section of each status.
        statuses = self.driver.ask_status(self._timeout_ms / 1000, checks_events=True)
        finished = {}
        awaited = list(statuses)
        silences = dict.fromkeys(awaited, 0)  # consecutive unanswered queries, by member
        while True:
            for name in awaited.copy():
                events = statuses.get(name, {}).get("events")
                if not events:
                    silences[name] += 1
                    if silences[name] > SILENCES_MAX:
                        awaited.remove(name)
                elif not events["checks"]:
                    # The member says that no check was ever requested, so it has restarted and forgotten ours.
                    awaited.remove(name)
                elif events["is_checking"]:
                    silences[name] = 0
                else:
                    finished[name] = statuses[name]
                    awaited.remove(name)
            if not awaited:
                return Survey(self._settings.cluster, finished)
            time.sleep(0.1)
            statuses = self.driver.ask_status(self._timeout_ms / 1000)

    def compare_states(self) -> StateComparison:
        """Ask the members to hash their states in this shard at one log index, and return the finished comparison."""
        driver = self.driver
        comparison = StateComparison(self.survey(), driver.clock())
        while comparison.pending:
            replies = driver.ask_digests(comparison.pending, comparison.index, DIGEST_REPLY_SECONDS)
            comparison.receive(replies, driver.clock())
            time.sleep(0.05)
        return comparison

    def ask_gen(self, body: bytes, *, may_be_stale: bool) -> OpGen[Any]:
        """Send one query like `query`, but from a generator that the caller is already running on `driver`."""
        kind = RequestKind.LOCAL_QUERY if may_be_stale else RequestKind.QUERY
        reply = yield Request(kind, body, self.driver.clock() + self._timeout_ms)
        return commands.decode_reply(reply)

    def query(self, bodies: Sequence[bytes], *, may_be_stale: bool) -> list[Any]:
        """
        Send several encoded queries of the replicated state at once, and return their decoded replies.

        If `may_be_stale` is True, any member may answer, instead of only the leader.

        Raises:
            CoordError: One of the queries failed.
        """
        kind = RequestKind.LOCAL_QUERY if may_be_stale else RequestKind.QUERY

        def operation() -> OpGen[list[Any]]:
            deadline_ms = self.driver.clock() + self._timeout_ms
            outcomes = yield Together([Request(kind, body, deadline_ms) for body in bodies])
            for outcome in outcomes:
                if isinstance(outcome, Failure):
                    raise outcome.error
            return [commands.decode_reply(outcome.value) for outcome in outcomes]

        return run(self.driver, operation())


def _in_parallel(calls: Iterable[Callable[[], T]]) -> list[T]:
    """Make all the calls at once, and return their results in order. If any have failed, raise the first error."""
    results = []
    for result, error in do_all(dict(enumerate(calls))).values():
        if error is not None:
            raise error
        results.append(result)
    return results
