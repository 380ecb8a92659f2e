"""Helpers for node tests: run a simulated cluster, or build a single member's kernel."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from coordlib.api.base import ask_gen
from coordlib.api.maps.base import _MapBase
from coordlib.config.model import Timing, Tuning
from coordlib.machine.features import Feature, known_features
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.node.member.disk import DiskAgent
from coordlib.node.member.disk_kernel import DiskKernel
from coordlib.node.member.profiles import _WITNESS
from coordlib.operations.request import OpGen
from coordlib.storage.base import FORMAT_VERSION, DiskIdentity
from coordlib.storage.memory import MemoryEvents, MemoryStorage
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import Process, World
from coordlib.wire.messages import RequestKind
from tests.support.replicas import new_replica

TIMEOUT_MS = 15_000
TOO_OLD_FEATURES = (known_features() | {_WITNESS}) - {Feature(0, Locks.continue_tokens.number)}
NOW = 1000


def make_kernel(count: int, **arguments: Any) -> DiskKernel:
    """
    Return a `DiskKernel` for the member "n1" of a cluster with `count` members.

    By default, its disk is empty and its clock is fixed at `NOW`.
    """
    storage = MemoryStorage(node_id="n1", cluster_name="shop", new_disk_id=b"1" * 16)
    storage.open()
    defaults: dict[str, Any] = {
        "node_id": "n1",
        "members": {f"n{number}": f"memory://n{number}" for number in range(1, count + 1)},
        "timing": Timing(),
        "tuning": Tuning(),
        "limits": Limits(),
        "identity": DiskIdentity(FORMAT_VERSION, "n1", b"1" * 16, "shop", b"", ()),
        "recovered": None,
        "reader": DiskAgent(storage, 0),
        "events": MemoryEvents(),
        "replica": new_replica(),
        "random_bytes": lambda size: b"\1" * size,
        "random_ticks": lambda low, high: low,
        "watch_process": lambda process: False,
        "wall_offset_ms": lambda: 0,
        "wire_status": dict,
        "why_no_quorum": list,
        "clock": lambda: NOW,
        "now": NOW,
    }
    return DiskKernel(**defaults | arguments)


@contextmanager
def running(seed: int, **settings: Any) -> Iterator[World]:
    """Yield a simulated cluster that has elected a leader."""
    with World(seed, **settings) as world:
        start_all(world)
        yield world


def start_all(world: World) -> None:
    """Start all members, and wait until they have a leader."""
    world.start_all()
    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))


def start_too_old(world: World, name: str) -> MemberProcess:
    """Start a member that has the profile of version 0.7.0, and that refuses no peer, as in that version."""
    member = world.start_member(name)
    profiles = member.kernel.profiles
    profiles._features = TOO_OLD_FEATURES
    profiles.set_memory_limit(0)  # rebuilds the profile from the features
    return member


def all_have_leader(world: World) -> bool:
    return all(process.kernel.has_usable_leader for process in world.up_members)


def all_caught_up(world: World) -> bool:
    """Return True if all running members have applied the log up to the same index."""
    return len({process.machine.applied_index for process in world.up_members}) == 1


def leader_of(world: World) -> MemberProcess:
    leader = world.leader
    assert leader is not None
    return leader


def follower_of(world: World) -> MemberProcess:
    return next(process for process in world.up_members if not process.is_leader)


def snapshots_installed(process: MemberProcess) -> int:
    """Return the number of snapshots that the member has installed."""
    return sum(event.name == "snapshot.installed" for event in process.events)


def client_on(process: Process) -> ClientProcess:
    """Return the client process that runs on the same host as a member. If given a client, return it unchanged."""
    return process.application if isinstance(process, MemberProcess) else process


def run(process: Process, generator: OpGen[Any]) -> Any:
    """Run an operation to completion, and return its result or raise its error."""
    operation = client_on(process).start_operation(generator)
    assert process.world.run(TIMEOUT_MS, lambda: operation.is_done)
    if operation.error is not None:
        raise operation.error
    return operation.result


def ask(process: Process, kind: RequestKind, body: bytes) -> Any:
    """Send a request from `process`, and return the decoded reply."""
    return run(process, ask_gen(client_on(process), kind, body))


def write(member: MemberProcess, count: int) -> None:
    """Write `count` keys to a map, one at a time."""
    for number in range(count):
        run(member, _MapBase(member.application, "m")._put_gen(number, "x" * 750))


def separate(world: World, one: str, *others: str) -> None:
    """Cut the connections between the host `one` and each of `others`, in both directions."""
    world.cut_all([pair for other in others if other != one for pair in ((one, other), (other, one))])


def lose_frames(member: MemberProcess, is_lost: Callable[[str, list[Any]], bool]) -> None:
    """Silently drop the member's outgoing frames for which `is_lost(receiver, messages)` is true."""
    send = member._links.send

    def send_others(name: str, messages: Sequence[tuple[int, Any]], **more: Any) -> bool:
        return is_lost(name, [message for _, message in messages]) or bool(send(name, messages, **more))

    member._links.send = send_others
