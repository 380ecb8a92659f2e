"""
A driver for OpenStack's tooz library: `get_coordinator("coordlib://10.0.0.1:7400,10.0.0.2:7400/shop", b"worker-1")`.

tooz is a common interface to locks, groups and leader elections. A tooz lock is a coordlib read-write lock. A tooz
group consists of a coordlib `Group` for its members, an `Election` for its leader, and a key in a map. The key records
that the group was created, because a tooz group exists even while it is empty. A lock per group prevents a member from
joining while the group is being deleted.

In this module, a *member* is a member of a tooz group, and its *capabilities* are data that it publishes to the group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from tooz import ToozError, coordination, locking, utils
from tooz.coordination import Capabilities, Characteristics, CoordAsyncResult

import coordlib
import coordlib.types
from coordlib.api.locks.spec import lock_spec
from coordlib.contrib.common import short

__all__ = ["Driver", "ToozLock"]

P = ParamSpec("P")
T = TypeVar("T")


@contextmanager
def _translated() -> Iterator[None]:
    """Translate coordlib's errors into those of tooz."""
    try:
        yield
    except (coordlib.StartError, coordlib.NoQuorum, coordlib.SessionExpired) as error:
        raise coordination.ToozConnectionError(str(error), cause=error) from error
    except coordlib.CoordError as error:
        kind = coordination.OperationTimedOut if isinstance(error, TimeoutError) else ToozError
        raise kind(str(error), cause=error) from error


def _in_background(
    method: Callable[Concatenate[Driver, P], T],
) -> Callable[Concatenate[Driver, P], CoordAsyncResult[T]]:
    """
    Decorate a driver method so that it returns a tooz future.

    Calls run in order on the driver's single worker thread.
    """

    @wraps(method)
    def submit(driver: Driver, /, *args: P.args, **kwargs: P.kwargs) -> CoordAsyncResult[T]:
        future = driver._executor.submit(method, driver, *args, **kwargs)
        return coordination.CoordinatorResult(future, _translated)

    return submit


def _text(name: bytes | str) -> str:
    """Convert a tooz name to a str. Latin-1 maps any bytes to characters without loss, and `_bytes` is the inverse."""
    return utils.to_binary(name, "utf-8").decode("latin-1")


def _bytes(text: str) -> bytes:
    return text.encode("latin-1")


def _name(kind: str, name: bytes) -> str:
    """Return coordlib's name for the tooz lock or group called `name`."""
    return short(f"tooz.{kind}/{_text(name)}")


class ToozLock(locking.Lock):
    """
    A tooz lock, which can be acquired in exclusive or shared mode.

    `break_()` frees the lock immediately, and the previous holder finds out when its `release()` returns False.
    """

    def __init__(self, driver: Driver, name: bytes) -> None:
        super().__init__(name)
        self._driver = driver
        # One lock object for each acquisition that has not been released, oldest first.
        self._held: list[coordlib.Lock] = []

    def _new_lock(self, shared: bool = False) -> coordlib.Lock:
        rwlock = self._driver.cluster.rwlock(_name("lock", self.name))
        return rwlock.read() if shared else rwlock.write()

    @property
    def grant(self) -> coordlib.Grant | None:
        """The most recent grant of this lock, which carries the fencing token, or None if the lock is not held."""
        newest = self._held[-1:]  # a copy, because another thread may release the lock
        return newest[0].grant if newest else None

    @_translated()
    def acquire(self, blocking: bool | float = True, shared: bool = False, timeout: float | None = None) -> bool:
        blocking, timeout = utils.convert_blocking(blocking, timeout)
        lock = self._new_lock(shared)
        if not blocking or timeout is None:
            timeout = -1  # no timeout, as for `threading.Lock`
        if lock.acquire(blocking, timeout) is None:
            return False
        self._held.append(lock)
        return True

    @_translated()
    def release(self) -> bool:
        try:
            self._held.pop(0).release()
        except IndexError, coordlib.LockLost, coordlib.ClusterClosed:  # IndexError means that it is not held
            return False
        return True

    def is_still_owner(self) -> bool:
        grant = self.grant
        return grant is not None and not grant.lost

    @_translated()
    def break_(self) -> bool:
        return self._new_lock().break_(force=True)


class Driver(coordination.CoordinationDriverCachedRunWatchers, coordination.CoordinationDriverWithExecutor):
    """
    A tooz coordination driver that connects to a coordlib cluster as a client.

    Select it with a `coordlib://` URL that lists the members and names the cluster::

        coordinator = get_coordinator("coordlib://10.0.0.1:7400,10.0.0.2:7400/shop", b"worker-1")
        coordinator.start()

    Settings that are missing from the URL are read from the environment, as for `coordlib.connect`. The option
    `timeout` is the session's TTL in seconds, and `secret` is the cluster's secret. There is no need to call
    `heartbeat()`.

    The driver supports exclusive and shared locks, groups, leader election and partitioners. A held lock's fencing
    token is `lock.grant.token`.
    """

    CHARACTERISTICS = (
        Characteristics.DISTRIBUTED_ACROSS_THREADS,
        Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        Characteristics.NON_TIMEOUT_BASED,  # as in ZooKeeper, the session is kept alive automatically
        Characteristics.LINEARIZABLE,
        Characteristics.SEQUENTIAL,
        Characteristics.CAUSAL,
    )

    def __init__(self, member_id: bytes, parsed_url: Any, options: dict[str, Any]) -> None:
        super().__init__(member_id, parsed_url, options)
        self._url = parsed_url
        self._cluster: coordlib.Cluster | None = None
        # A membership or a leadership belongs to the object through which it began, so those objects are kept.
        self._joined: dict[str, coordlib.types.Group] = {}  # by group id
        self._elections: dict[str, coordlib.types.Election] = {}  # by coordlib's name for the group

    @property
    def cluster(self) -> coordlib.Cluster:
        """The underlying cluster object, which gives access to features that tooz does not offer."""
        if self._cluster is None:
            raise ToozError("the coordinator is not started: call start() first")
        return self._cluster

    @_translated()
    def _start(self) -> None:
        endpoints = [f"tcp://{address}" for address in self._url.netloc.split(",") if address]
        session_ttl = float(self._options["timeout"]) if "timeout" in self._options else None
        # A setting that is None is read from the environment.
        cluster = coordlib.connect(
            endpoints or None,
            cluster=self._url.path.strip("/") or None,
            secret=self._options.get("secret"),
            session_ttl=session_ttl,
        )
        cluster.start()
        self._cluster = cluster
        self._joined = {}
        self._elections = {}

    def _stop(self) -> None:
        self.cluster.close()
        self._cluster = None

    def get_lock(self, name: bytes) -> ToozLock:
        return ToozLock(self, name)

    # -- groups

    @property
    def _created(self) -> coordlib.Map[str, None]:
        """The map that has a key for each group that has been created."""
        return self.cluster.map("tooz.groups")

    def _lock_of(self, group_id: bytes) -> coordlib.Lock:
        """Return the lock that is held while a group is joined or deleted."""
        # `delete_group` makes its write to the map conditional on holding the lock, so both must be on the same shard.
        shard = self._created._node
        return coordlib.Lock(lock_spec(shard, _name("group", group_id)))

    def _group(self, group_id: bytes) -> coordlib.types.Group:
        """Return the group object through which this driver has joined the group, or else a new one."""
        return self._joined.get(_text(group_id)) or self.cluster.group(_name("group", group_id))

    def _roster(self, group_id: bytes) -> coordlib.types.Roster:
        """Return the members of a group. Raise `GroupNotCreated` if there is no such group."""
        roster = self._group(group_id).members()
        if not roster and _text(group_id) not in self._created:
            raise coordination.GroupNotCreated(group_id)
        return roster

    def _info(self, group_id: bytes, member_id: bytes) -> dict[str, Any]:
        """Return what a member has published in `_join`. Raise `MemberNotJoined` if it is not in the group."""
        info = self._roster(group_id).get(_text(member_id))
        if info is None:
            raise coordination.MemberNotJoined(group_id, member_id)
        return {**info, "capabilities": utils.loads(info["capabilities"])}

    def _join(self, group_id: bytes, capabilities: Capabilities | None, created_at: datetime | None) -> None:
        """Join a group, or update this member's information if it has already joined."""
        now = datetime.now(UTC)
        info = {"capabilities": utils.dumps(capabilities), "created_at": created_at or now, "updated_at": now}
        group = self._group(group_id)
        self._joined[_text(group_id)] = group
        group.join(info, member=_text(self._member_id))
        self._joined_groups.add(group_id)  # tooz's base class leaves these groups when it stops

    @_in_background
    def create_group(self, group_id: bytes) -> None:
        try:
            self._created.insert(_text(group_id), None)
        except coordlib.KeyExists:
            raise coordination.GroupAlreadyExist(group_id) from None

    @_in_background
    def get_groups(self) -> list[bytes]:
        return [_bytes(name) for name in self._created]

    @_in_background
    def delete_group(self, group_id: bytes) -> None:
        with self._lock_of(group_id) as grant:
            if self._roster(group_id):
                raise coordination.GroupNotEmpty(group_id)
            self._created.delete(_text(group_id), guard=grant)

    @_in_background
    def join_group(self, group_id: bytes, capabilities: Capabilities | None = None) -> None:
        with self._lock_of(group_id):
            if _text(self._member_id) in self._roster(group_id):
                raise coordination.MemberAlreadyExist(group_id, self._member_id)
            self._join(group_id, capabilities, created_at=None)

    @_in_background
    def update_capabilities(self, group_id: bytes, capabilities: Capabilities) -> None:
        created_at = self._info(group_id, self._member_id)["created_at"]
        self._join(group_id, capabilities, created_at)

    @_in_background
    def leave_group(self, group_id: bytes) -> None:
        group = self._group(group_id)
        self._joined.pop(_text(group_id), None)
        self._joined_groups.discard(group_id)
        if group.member is not None:  # this driver has joined the group
            group.leave()
        elif not group.remove(_text(self._member_id)):  # an earlier process with the same id may still be listed
            raise coordination.MemberNotJoined(group_id, self._member_id)

    @_in_background
    def get_members(self, group_id: bytes) -> set[bytes]:
        return set(map(_bytes, self._roster(group_id)))

    @_in_background
    def get_member_info(self, group_id: bytes, member_id: bytes) -> dict[str, Any]:
        return self._info(group_id, member_id)

    @_in_background
    def get_member_capabilities(self, group_id: bytes, member_id: bytes) -> Any:
        return self._info(group_id, member_id)["capabilities"]

    @_in_background
    def get_members_with_capabilities(self, group_id: bytes) -> dict[bytes, Capabilities | None]:
        roster = self._roster(group_id)
        return {_bytes(member): utils.loads(info["capabilities"]) for member, info in roster.items()}

    # -- leaders

    def _election(self, group_id: bytes) -> coordlib.types.Election:
        name = _name("group", group_id)
        return self._elections.setdefault(name, self.cluster.election(name, payload=self._member_id))

    @_in_background
    def get_leader(self, group_id: bytes) -> Any:
        leader = self._election(group_id).leader()
        return None if leader is None else leader.payload

    @_translated()
    def run_elect_coordinator(self) -> None:
        for group_id, hooks in list(self._hooks_elected_leader.items()):
            election = self._election(group_id)
            if hooks and not election.is_leader and election.campaign(blocking=False):
                hooks.run(coordination.LeaderElected(group_id, self._member_id))

    @_translated()
    def stand_down_group_leader(self, group_id: bytes) -> bool:
        election = self._election(group_id)
        was_leader = election.is_leader
        with suppress(coordlib.LockLost):
            election.resign()
        return was_leader

    def run_watchers(self, timeout: float | None = None) -> list[Any]:
        results = super().run_watchers(timeout)
        self.run_elect_coordinator()
        return results
