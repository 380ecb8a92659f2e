"""
The part of `pytest --coordlib-local` that releases what a test has left held.

All tests share one cluster, so a lock that one test forgets to release would block the following tests. Closing the
application's cluster objects would release it, but would also stop the application's services and wait for its threads.
Instead, `LeftoverReleaser` finds and releases such things through a separate connection, `PluginClient`.

A *claim* is a held lock, a lease, a `once_per` period or a membership of a group. A claim that appears while pytest
collects the tests is kept for the whole session. A claim that appears during the set-up of a fixture with a wider scope
than "function" is kept until that fixture is torn down. All others are *leftovers*, and are released after each test.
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
from coordlib.api.locks.holds import Hold, context_holds
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.config.table import variable_of
from coordlib.errors import CommitTimeout
from coordlib.key_prefixes import name_in
from coordlib.machine.lock_replies import LockRow
from coordlib.machine.locks import Locks
from coordlib.machine.map_replies import MapRow
from coordlib.machine.maps import Maps
from coordlib.system import is_member_supported
from coordlib.wire.messages import RequestKind

__all__ = ["LeftoverReleaser", "PluginClient"]

CONFIRM_SECONDS: Final = 1.0
"""How long a holder has to confirm that its lock is broken, before the lock is taken by force."""

_INTERNAL: Final = "coordlib."  # the prefix of coordlib's own locks
_ELECTION: Final = "coordlib.election."  # an election is a lock whose name has this prefix
# The internal maps in which each key is a claim.
_GROUPS: Final = b"coordlib.group"
_CLAIM_MAPS: Final = (b"coordlib.lease", b"coordlib.once_per", _GROUPS)


class _HeldLock(NamedTuple):
    """A lock that the cluster lists as held, by any process."""

    name: str
    token: int  # the oldest holder's fencing token, which makes a later acquisition of the lock a different claim


class _Entry(NamedTuple):
    """A key of one of coordlib's own maps, such as a lease."""

    shard: int
    map: bytes
    key: bytes
    value: bytes


_Claim = _HeldLock | _Entry | Hold
"""A lock that this process holds is two claims: the cluster's `_HeldLock`, and the process's own record, a `Hold`."""


class PluginClient:
    """The plugin's own connection to the cluster in `directory`, which is opened on first use."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._environment: dict[str, str] = {}
        self._cluster: Cluster | None = None

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_finish(self) -> None:
        # Save the environment for `connect`. By now, conftest.py has set its variables, and no test has patched them.
        self._environment = {**os.environ, variable_of("local_dir"): self._directory}

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()

    def is_in_use(self) -> bool:
        """
        Return True if the cluster's member has been started, so that there may be something to clean up.

        Check this before `connect`, which would start a member even if no test needs one. A member creates the `data`
        directory, except on Windows, where the plugin starts a member in memory at the beginning of the session.
        """
        return os.path.exists(f"{self._directory}/data") or not is_member_supported()

    def connect(self) -> Cluster:
        if self._cluster is None:
            self._cluster = Cluster.from_env(self._environment)
            self._cluster.start()
        return self._cluster

    def ask(self, kind: RequestKind, body: bytes, shard: int) -> list[Any]:
        """Send an encoded command or query to one shard, and return the fields of the reply."""
        node = self.connect()._node
        return node.run(ask_gen(node, kind, body, to=shard))

    def rows(self, listing: Callable[[bytes | None], bytes]) -> Iterator[tuple[int, Any]]:
        """
        Yield (index of the shard, row) for each row of a paginated listing, on all shards.

        `listing` encodes the query for the page that follows a given name, or for the first page if it is given None.
        """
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
        # The claims that are not leftovers, by the fixture or pytest session for whose lifetime they are kept.
        self._kept: dict[object, set[_Claim]] = {}
        self._released: set[str] = set()  # the names of the claims that were released since the last test report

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
        # Release the fixture's remaining claims now, and not at the next teardown of a test. A parametrised fixture is
        # set up again before then, and would be blocked by the claims from its previous set-up.
        if claims := self._kept.pop(fixturedef, None):
            self._release(claims & self._claims())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None]:
        try:
            return (yield)
        finally:
            # A released lock passes to its next waiter, so we release once for the holder and once for each waiter.
            # We cannot loop until nothing is left, because a running worker may ask for the lock again every time.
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
        """Return the claims in the cluster and this thread's holds, except those whose names are never released."""
        if "*" in self._patterns or not self._client.is_in_use():
            return set()
        claims: set[_Claim] = {hold for hold in context_holds() if hold.is_open}
        claims |= {_HeldLock(lock.name.decode(), lock.token) for lock in self._held_locks()}
        claims.update(self._client.entries(_CLAIM_MAPS))
        # coordlib's own locks, such as those of projections, belong to workers that are still running. Elections do not
        # match this pattern, because `_name_of` removes their prefix.
        patterns = [f"{_INTERNAL}*", *self._patterns]
        return {claim for claim in claims if not _matches_any(_name_of(claim), patterns)}

    def _release(self, claims: set[_Claim]) -> None:
        self._released.update(map(_name_of, claims))
        # End the holds first, so that this process gives up its own locks. If we only broke them in the cluster, the
        # next use of such a reentrant lock, and this thread's next transaction, would raise LockLost.
        holds_first = sorted(claims, key=lambda claim: 0 if isinstance(claim, Hold) else 1)
        for claim in holds_first:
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
        # The key of a group's member contains the group's name. The key of a lease or a `once_per` is the name itself.
        return name_in(key) if claim.map == _GROUPS else key
    lock_name = claim.acquisition.name if isinstance(claim, Hold) else claim.name
    return lock_name.removeprefix(_ELECTION)
