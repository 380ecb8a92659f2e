"""
A worker's membership in its consumer group, and its claims on the partitions (see `group_state`).

Invariants:

- Each event of a partition up to the position in its claim has been handled or parked, or its stream has a hold at or
  before it. This position never decreases.
- A worker claims a partition only if the owner has released it or has lost its ephemeral key. A lost key is never
  recreated. An owner may also hand a partition to another worker.
- A worker writes only while its ephemeral key exists, and only if the claims concerned have not changed since it read
  them. It changes a claim only if the group's types have not changed either.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count

from coordlib.api.consumers.group_state import (
    ALL_PARTITIONS,
    NOTHING_ATTEMPTED,
    TYPES,
    WORKER_PREFIX,
    Claim,
    GroupSpec,
)
from coordlib.api.feeds.positions import latest, reaches
from coordlib.api.recipes.prefixes import EphemeralKey, Items
from coordlib.errors import QuotaExceeded
from coordlib.machine.commands import Part
from coordlib.operations.request import OpGen

__all__ = ["PartitionProgress", "WorkerClaims"]


@dataclass
class PartitionProgress:
    """
    What a worker knows about one partition, which may be ahead of the stored claim.

    Attributes:
        owner: The owner in the stored claim.
        done_up_to: The position that the worker is going to acknowledge.
        called_up_to: The position of the latest event that the worker has handled. Unlike `done_up_to`, it stays valid
            if the group gains a type, because the attempt was recorded after the event had been fetched.
        suspect_up_to: The `Claim.attempted_up_to` of earlier owners. Any event up to there may have killed one of them.
        attempts: The number of attempts at each event that has failed or is a suspect, by the event's position.
    """

    owner: str
    done_up_to: int
    called_up_to: int = 0
    suspect_up_to: int = NOTHING_ATTEMPTED
    attempts: dict[int, int] = field(default_factory=dict)

    def advance(self, position: int) -> None:
        self.done_up_to = latest(self.done_up_to, position)

    def to_claim(self, owner: str, attempted_up_to: int, passed: int = 0) -> Claim:
        """Return the claim to store. Its position is at least `passed`."""
        done = latest(self.done_up_to, passed)
        attempted_up_to = latest(self.suspect_up_to, attempted_up_to)
        if reaches(done, attempted_up_to):
            attempted_up_to = NOTHING_ATTEMPTED  # every attempted event is done, so there would be no suspects
        self.attempts = {event: number for event, number in self.attempts.items() if not self.is_done(event)}
        attempts = tuple((event, number) for event, number in self.attempts.items() if not reaches(done, event))
        return Claim(owner, done, attempted_up_to, attempts)

    def is_done(self, position: int) -> bool:
        return reaches(self.done_up_to, position)


class WorkerClaims:
    """
    One worker's copy of its group's keys, through which it makes all its writes.

    Args:
        unique: A name that no other worker uses.
        announcement: The value of the worker's ephemeral key.

    Attributes:
        name: The name of the current ephemeral key, which is also the `owner` in this worker's claims.
        stored: The keys under `GroupKeys.claims`, as this worker has last read or written them.
        progress: The progress of each partition. An entry is replaced when another worker has changed its claim.
    """

    def __init__(self, group: GroupSpec, unique: str, announcement: bytes) -> None:
        self.name = ""
        self.stored: Items = {}
        self._after = group.after
        self.progress = {partition: self._adopt(None) for partition in ALL_PARTITIONS}
        self._prefix = group.keys.claims
        self._announcement = announcement
        self._names = (f"{WORKER_PREFIX}{unique}.{number}" for number in count())  # a new one each time that it joins
        self._ephemeral: EphemeralKey | None = None

    @property
    def is_member(self) -> bool:
        """True if this worker's ephemeral key still exists, as far as this process can tell without asking."""
        return self._ephemeral is not None and self._ephemeral.is_present

    def leave_gen(self) -> OpGen[None]:
        """Release all partitions by deleting the worker's ephemeral key. The deletion completes in the background."""
        ephemeral, self._ephemeral = self._ephemeral, None
        if ephemeral is not None:
            yield ephemeral.withdrawal()

    def read_gen(self) -> OpGen[bool]:
        """Join the group if necessary, and read its keys. Return False if the worker's key has been lost."""
        if not self.is_member:
            yield from self.leave_gen()
            self.name = next(self._names)
            self._ephemeral = EphemeralKey(self._prefix, self.name, self._announcement)
            yield from self._ephemeral.write_gen()
        _revision, stored = yield from self._prefix.read_gen()
        for partition in ALL_PARTITIONS:
            claim = stored.get(partition)
            if claim != self.stored.get(partition):
                self.progress[partition] = self._adopt(claim)
            elif stored.get(TYPES) != self.stored.get(TYPES):  # the worker may have passed events of a new type
                progress = self.progress[partition]
                progress.done_up_to = latest(self._adopt(claim).done_up_to, progress.called_up_to)
        self.stored = stored
        if self.name not in stored:
            yield from self.leave_gen()
        return self.name in stored

    def _adopt(self, stored: bytes | None) -> PartitionProgress:
        claim = Claim.of(stored)
        done_up_to = latest(self._after, claim.position)
        return PartitionProgress(
            claim.owner, done_up_to, suspect_up_to=claim.attempted_up_to, attempts=dict(claim.attempts)
        )

    def store_gen(self, owners: Mapping[str, str], attempted_up_to: int = NOTHING_ATTEMPTED) -> OpGen[bool]:
        """
        Store the owner, acknowledged position and attempt counts of each partition in `owners`.

        Return False if nothing was written, because this worker's key is gone or another worker has changed something.

        Args:
            owners: The owner to store for each partition.
            attempted_up_to: The end of the page of events that this worker is about to attempt, if any.
        """
        changes = {}
        for partition, owner in owners.items():
            claim = self.progress[partition].to_claim(owner, attempted_up_to).encode()
            if claim != self.stored.get(partition):
                changes[partition] = claim
        if changes:
            is_written = yield from self._change_gen(changes)
            if not is_written:
                return False
        for partition, owner in owners.items():
            self.progress[partition].owner = owner
        return True

    def pass_gen(self, partition: str, position: int, writes: Sequence[Part]) -> OpGen[bool]:
        """Acknowledge the events of `partition` up to `position`, and make `writes` in the same step."""
        progress = self.progress[partition]
        attempted_up_to = Claim.of(self.stored.get(partition)).attempted_up_to
        claim = progress.to_claim(self.name, attempted_up_to, position)
        is_written = yield from self._change_gen({partition: claim.encode()}, writes)
        if is_written:
            progress.advance(position)
        return is_written

    def write_gen(self, partition: str, writes: Sequence[Part], conditions: Sequence[Part]) -> OpGen[bool]:
        """Make `writes` as the owner of `partition`. They may only concern events that it has acknowledged."""
        return self._commit_gen(writes, [self._is_unchanged(partition), *conditions])

    def store_types_gen(self, types: bytes) -> OpGen[bool]:
        """Replace the group's record of types. What this worker has passed so far includes none of its own types."""
        return self._change_gen({TYPES: types})

    def _change_gen(self, changes: Items, other_writes: Sequence[Part] = ()) -> OpGen[bool]:
        writes = [self._prefix.set(item, value) for item, value in changes.items()]
        conditions = [self._is_unchanged(item) for item in dict.fromkeys([TYPES, *changes])]
        is_written = yield from self._commit_gen([*writes, *other_writes], conditions)
        if is_written:
            self.stored.update(changes)
        return is_written

    def _is_unchanged(self, item: str) -> Part:
        return self._prefix.has(item, self.stored.get(item))

    def _commit_gen(self, writes: Sequence[Part], conditions: Sequence[Part]) -> OpGen[bool]:
        try:
            return (yield from self._prefix.commit_gen(writes, [self._is_unchanged(self.name), *conditions]))
        except QuotaExceeded:
            raise  # nothing was written
        except Exception:
            # The write may still take effect and release a partition that is in use, so rejoin under a new name.
            yield from self.leave_gen()
            raise
