"""
The part of `pytest --coordlib-local` that releases what a test has left held.

A *claim* is a held lock, a lease, a `once_per` period or a membership of a group. Claims that appear during collection,
or during the set-up of a fixture that outlives a test, are kept as long as their owner exists. All others are released
after each test. The application's cluster objects are never closed, because that would stop its services and wait for
its threads.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import chain
from typing import Any, Final, NamedTuple

import pytest

from coordlib.api.base import ask_gen
from coordlib.api.cluster.cluster import Cluster
from coordlib.api.encoding.codec import decode_key
from coordlib.api.locks.acquisition import Hold, context_holds
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.config.sources import variable_of
from coordlib.errors import CommitTimeout
from coordlib.key_prefixes import name_in
from coordlib.machine.locks import LockRow, Locks
from coordlib.machine.maps import MapRow, Maps
from coordlib.system import is_member_supported
from coordlib.wire.messages import RequestKind

__all__ = ["LeftoverReleaser", "PluginClient"]

CONFIRM_SECONDS: Final = 1.0
"""How long a holder has to confirm that its lock is broken, before the lock is taken by force."""

_INTERNAL: Final = "coordlib."
_ELECTION: Final = "coordlib.election."
_GROUPS: Final = b"coordlib.group"
_CLAIM_MAPS: Final = (b"coordlib.lease", b"coordlib.once_per", _GROUPS)


class _HeldLock(NamedTuple):
    name: str
    token: int  # of the oldest holder


class _Entry(NamedTuple):
    """A key of one of coordlib's own maps, such as a lease."""

    shard: int
    map: bytes
    key: bytes
    value: bytes


_Claim = _HeldLock | _Entry | Hold


class PluginClient:
    """The plugin's own connection to the cluster in `directory`, which is opened on first use."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._environment: dict[str, str] = {}
        self._cluster: Cluster | None = None

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_finish(self) -> None:
        # By now, conftest.py has made its settings, and no test has patched them yet.
        self._environment = {**os.environ, variable_of("local_dir"): self._directory}

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()

    def is_in_use(self) -> bool:
        """Return False until some process has started the member, so that tests without a cluster start none."""
        return os.path.exists(f"{self._directory}/data") or not is_member_supported()

    def connect(self) -> Cluster:
        if self._cluster is None:
            self._cluster = Cluster.from_env(self._environment)
            self._cluster.start()
        return self._cluster

    def ask(self, kind: RequestKind, body: bytes, shard: int) -> list[Any]:
        node = self.connect()._node
        return node.run(ask_gen(node, kind, body, to=shard))

    def rows(self, listing: Callable[[bytes | None], bytes]) -> Iterator[tuple[int, Any]]:
        """Yield each row of a paginated listing, with the index of its shard."""
        for shard in range(len(self.connect()._node.shards)):
            after = None
            is_more = True
            while is_more:
                page, is_more = self.ask(RequestKind.QUERY, listing(after), shard)
                for row in page:
                    after = row[0]  # every listing's rows begin with the name by which it is paginated
                    yield shard, row

    def entries(self, maps: Collection[bytes]) -> Iterator[_Entry]:
        """Yield the keys of `maps` on all shards."""
        for shard, fields in self.rows(Maps.listing.encode):
            row = MapRow.from_fields(fields)
            if row.key_count and row.name in maps:
                node = self.connect()._node.shard(shard)
                for key, value in node.run(ReplicatedMap(node, row.name).items_gen()):
                    yield _Entry(shard, row.name, key, value)


class LeftoverReleaser:
    """
    A pytest plugin that releases leftover claims in the cluster that `client` is connected to.

    Args:
        patterns: Glob patterns of the names that are never released.
    """

    def __init__(self, client: PluginClient, patterns: Sequence[str]) -> None:
        self._client = client
        self._patterns = patterns
        self._kept: dict[object, set[_Claim]] = {}  # by fixture, or by session for those from the collection
        self._released: set[str] = set()  # since the last report

    # -- hooks

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._kept[session] = self._claims()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        before = self._claims()
        value = yield
        self._kept[fixturedef] = self._claims() - before
        return value

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef[Any]) -> None:
        # A parametrised fixture is set up again before the next test's teardown, so this cannot wait until then.
        if claims := self._kept.pop(fixturedef, None):
            self._release(claims & self._claims())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None, None, None]:
        try:
            return (yield)
        finally:
            # A released lock passes to its next waiter. The rounds are limited, because a worker may queue again.
            if leftovers := self._leftovers():
                longest_queue = max((lock.waiters for lock in self._held_locks()), default=0)
                for _ in range(1 + longest_queue):
                    self._release(leftovers)
                    leftovers = self._leftovers()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if self._released:
            vars(report)["coordlib_released"] = sorted(self._released)  # xdist passes on a report's attributes
            self._released.clear()
        return report

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        all_reports = chain.from_iterable(terminalreporter.stats.values())
        reports = [report for report in all_reports if hasattr(report, "coordlib_released")]
        if reports:
            terminalreporter.section("coordlib released what these tests left held (see coordlib_keep)")
            for report in reports:
                terminalreporter.line(f"{report.nodeid}: {', '.join(report.coordlib_released)}")

    # -- claims

    def _held_locks(self) -> list[LockRow]:
        return [LockRow(*row) for _, row in self._client.rows(Locks.listing.encode)]

    def _leftovers(self) -> set[_Claim]:
        return self._claims().difference(*self._kept.values())

    def _claims(self) -> set[_Claim]:
        """Return the claims in the cluster and the holds of the tests' own thread, except those that must stay."""
        if "*" in self._patterns or not self._client.is_in_use():
            return set()
        claims: set[_Claim] = {hold for hold in context_holds() if hold.is_open}
        claims |= {_HeldLock(lock.name.decode(), lock.token) for lock in self._held_locks()}
        claims.update(self._client.entries(_CLAIM_MAPS))
        # coordlib's own locks, such as those of projections, belong to workers that are still running.
        patterns = [f"{_INTERNAL}*", *self._patterns]
        return {claim for claim in claims if not _matches_any(_name_of(claim), patterns)}

    def _release(self, claims: set[_Claim]) -> None:
        self._released.update(map(_name_of, claims))
        # Holds come first. If one were only broken, its rlock and this thread's next transaction would raise LockLost.
        for claim in sorted(claims, key=lambda claim: not isinstance(claim, Hold)):
            if isinstance(claim, Hold):
                claim.abandon()
            elif isinstance(claim, _Entry):
                self._client.ask(RequestKind.COMMAND, Maps.delete.encode(claim.map, claim.key), claim.shard)
            else:
                lock = self._client.connect().lock(claim.name)
                try:
                    lock.break_(timeout=CONFIRM_SECONDS)
                except CommitTimeout:
                    lock.break_(force=True)


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _name_of(claim: _Claim) -> str:
    """Return the name that the application uses for a claim."""
    if isinstance(claim, _Entry):
        key = str(decode_key(claim.key))
        return name_in(key) if claim.map == _GROUPS else key
    lock_name = claim.acquisition.name if isinstance(claim, Hold) else claim.name
    return lock_name.removeprefix(_ELECTION)
