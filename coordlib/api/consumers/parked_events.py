"""
What an application or an operator can do with the events that a consumer group has set aside, without a worker.

Those are the events that the group has given up, and the first event of each held stream (see `held_streams`). The
later events of a held stream have no record, so they cannot be replayed out of order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from coordlib.api.activities import HUNG_MS
from coordlib.api.consumers.group_state import HOLDS_CHANGED, REPLAY_PREFIX, GroupKeys, GroupSpec, HeldEvent, HoldStatus
from coordlib.api.encoding.codec import encode_value
from coordlib.api.feeds.positions import index_of, just_before
from coordlib.api.recipes.prefixes import EphemeralKey, KeyPrefix
from coordlib.api.streams.events import Event
from coordlib.api.streams.reading import ReadingAll
from coordlib.errors import ConditionFailed, KeyMissing, RevisionCompacted, UsageError
from coordlib.machine.commands import Part
from coordlib.operations.request import OpGen, Pause

__all__ = ["discard_gen", "event_of_gen", "list_gen", "replay_gen", "retry_gen"]

POLL_SECONDS: Final = 0.05  # the interval at which a call checks whether another process has finished its attempt


def list_gen(keys: GroupKeys) -> OpGen[list[HeldEvent]]:
    """Return the events that are parked or held, oldest first."""
    holds = yield from keys.holds_gen()
    _revision, items = yield from keys.parked.read_gen()
    by_position = {hold.position: hold for hold in holds if hold.status is not HoldStatus.DONE}
    by_position |= {int(item): HeldEvent.of(item, stored) for item, stored in items.items()}
    return sorted(by_position.values())


def event_of_gen(group: GroupSpec, position: int) -> OpGen[Event]:
    """Read the event at `position`, which must be one that the group's handlers take."""
    types = group.handlers.types
    after = just_before(position)
    reading = ReadingAll(group.keys.node, group.category, after, is_backward=False, limit=1, types=types)
    reading.shards = [index_of(position)]  # read only the shard that has this event
    events = yield from reading.next_gen()
    if [event.position for event in events] != [position]:
        raise UsageError(
            f"the event at position {position} is no longer kept, or has no handler here. Replay it in a process "
            "that has its handler, or discard it"
        )
    return events[0]


def discard_gen(keys: GroupKeys, position: int) -> OpGen[bool]:
    """Remove a parked or held event without handling it, and return False if there is none at `position`."""
    parked = yield from _parked_gen(keys, position)
    if parked is not None:
        return (yield from keys.parked.delete_gen([str(position)]))
    hold = yield from _change_hold_gen(keys, position, HeldEvent.done)
    return hold is not None


def retry_gen(keys: GroupKeys, position: int) -> OpGen[bool]:
    """Ask the workers to attempt a parked or held event now, and return False if there is none at `position`."""

    def afresh(hold: HeldEvent) -> HeldEvent:
        _check_not_lost(hold)
        return hold._replace(status=HoldStatus.PENDING, attempts=0, deaths=0, runner="")

    item = str(position)
    parked = yield from _parked_gen(keys, position)
    if parked is None:
        hold = yield from _change_hold_gen(keys, position, afresh)
        return hold is not None
    writes = [keys.parked.set(item, None), *keys.replace(None, afresh(parked))]
    is_written = yield from _commit_gen(keys, position, writes, [keys.holds.has(item, None)])
    if not is_written:
        raise ConditionFailed(f"a worker has yet to resume the stream of the event at position {position}. Try again")
    return True


def replay_gen(group: GroupSpec, position: int, unique: str) -> OpGen[None]:
    """
    Call the handler for a parked or held event, and remove the event if that succeeds.

    Args:
        unique: A name that no other call uses.
    """
    keys = group.keys
    parked = yield from _parked_gen(keys, position)
    if parked is not None:
        event = yield from event_of_gen(group, position)
        yield from group.handlers.call_gen(event)
        yield from keys.parked.delete_gen([str(position)])
        return
    # Become the hold's runner, so that no worker can continue with the stream while the handler is still running here.
    runner = REPLAY_PREFIX + unique
    ephemeral = EphemeralKey(keys.claims, runner, encode_value(None))
    try:
        yield from ephemeral.write_gen()
        yield from _replay_held_gen(group, position, runner)
    except GeneratorExit:
        raise
    except BaseException:
        yield ephemeral.withdrawal()
        raise
    yield ephemeral.withdrawal()


def _replay_held_gen(group: GroupSpec, position: int, runner: str) -> OpGen[None]:
    keys = group.keys
    hold = yield from _change_hold_gen(keys, position, lambda hold: hold._replace(runner=runner))
    if hold is None:
        raise KeyMissing(f"the group {keys.name!r} has no parked event at position {position!r}", key=position)
    running = hold._replace(runner=runner)
    try:
        _check_not_lost(hold)
        event = yield from event_of_gen(group, position)
        yield from group.handlers.call_gen(event)
    except Exception:
        yield from _commit_gen(keys, position, keys.replace(running, hold), [keys.is_current(running)])
        raise
    yield from _commit_gen(keys, position, keys.replace(running, hold.done()), [keys.is_current(running)])


def _parked_gen(keys: GroupKeys, position: int) -> OpGen[HeldEvent | None]:
    """Return the event at `position` if it is under `GroupKeys.parked`."""
    if type(position) is not int:
        raise UsageError(f"position must be the position of a parked event; got {position!r}")
    return (yield from _read_gen(keys.parked, position))


def _read_gen(prefix: KeyPrefix, position: int) -> OpGen[HeldEvent | None]:
    report = yield from prefix.get_gen(str(position))
    return None if report.value is None else HeldEvent.of(str(position), report.value)


def _change_hold_gen(
    keys: GroupKeys, position: int, change: Callable[[HeldEvent], HeldEvent | None]
) -> OpGen[HeldEvent | None]:
    """
    Replace the hold at `position` with the result of `change`, once no other process is calling its handler.

    Return the hold as it was, or None if there is none.
    """
    deadline_ms = keys.node.clock() + HUNG_MS
    while True:
        hold = yield from _read_gen(keys.holds, position)
        if hold is None or hold.status is HoldStatus.DONE:
            return None
        conditions = [keys.is_current(hold), keys.claims.has(hold.runner, None)]
        is_written = yield from _commit_gen(keys, position, keys.replace(hold, change(hold)), conditions)
        if is_written:
            return hold
        if keys.node.clock() >= deadline_ms:
            raise ConditionFailed(
                f"another process is calling the handler for the event at position {position}, so nothing was changed. "
                "Try again when that call has returned, or stop its process"
            )
        yield Pause(POLL_SECONDS)


def _commit_gen(keys: GroupKeys, position: int, writes: Sequence[Part], conditions: Sequence[Part]) -> OpGen[bool]:
    """Change the hold at `position`, and make the workers read the holds again."""
    report = yield from keys.claims.get_gen(HOLDS_CHANGED)
    notice = keys.claims.set(HOLDS_CHANGED, encode_value(f"{position} after {report.map_revision}"))  # never repeats
    return (yield from keys.claims.commit_gen([*writes, notice], conditions))


def _check_not_lost(hold: HeldEvent) -> None:
    if hold.status is HoldStatus.LOST:
        raise RevisionCompacted(hold.error, revision=hold.version, oldest=hold.version + 1)
