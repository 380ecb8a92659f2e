"""The members of the cluster: who belongs to it, with which disk, and which changes were asked for.

A command only notes a change. The leader then changes the configuration of consensus step by step, and reports each step
with `settle`::

   request ──▶ no role ──record_disk, settle──▶ learner ──settle──▶ voter
                  ▲                                └──── settle ──────┤
                  └── replaced: the name gets a new seat ─────────────┴──▶ leaving: the seat is deleted

The disk id of a seat is empty until the disk is first seen. From then on it never changes: a member that comes back with
another disk has lost its promises, and must not count.

Invariant: a name gets a new seat only after a configuration without this name is committed.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from coordlib.cbor import decode, encode
from coordlib.errors import ConditionFailed
from coordlib.machine.commands import Identity, Reply, Text, Word, command, query
from coordlib.machine.effects import MembersChanged
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import exceeded
from coordlib.machine.table import Table

__all__ = ["LEARNER", "LEAVING", "REPLACED", "VOTER", "Members", "Seat"]

VOTER: Final = "voter"
LEARNER: Final = "learner"
LEAVING: Final = "leaving"
REPLACED: Final = "replaced"

SEATS_MAX: Final = 30
"""Room to exchange all members of the largest new cluster at once."""


class Seat(NamedTuple):
    """The place of one disk in the cluster. The defaults are those of a founding member. Wire, Disk: the order of fields."""

    name: str
    endpoint: str = ""  # "": the settings of each member tell it
    disk_id: bytes = b""  # b"": not seen yet
    since: int = 0  # index of the entry that made the seat
    role: str = VOTER  # in the configuration of consensus; "": not in it
    goal: str = VOTER  # the role that was asked for
    fate: str = ""  # LEAVING or REPLACED; "": it stays
    next_endpoint: str = ""  # of the seat that replaces this one

    @property
    def state(self) -> str:
        """For people: "voter", "learner", "joining", "leaving" or "replaced"."""
        return self.fate or (self.role if self.role == self.goal else "joining")

    @property
    def will_vote(self) -> bool:
        return self.goal == VOTER and not self.fate


class Members(Kind):
    """
    All members.

    Attributes:
        version: Index of the entry that last changed the seats. 0: the cluster has its founding members, as it always had.
    """

    TABLES = ("table",)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # Disk: name -> endpoint, disk id. After the first change the other fields of the seat follow, and the version.
        self.table: Table[tuple[Any, ...]] = Table(context, encode)
        self.version = 0

    def found(self, members: Iterable[tuple[str, str, bytes]]) -> None:
        """Set the members of a new cluster: (node, endpoint, disk id or empty)."""
        self._store([Seat(*member) for member in members], 0)

    def seats(self) -> dict[str, Seat]:
        """The seats by name, sorted."""
        return {key.decode(): Seat(key.decode(), *record[:7]) for key, record in self.table.items()}

    def all(self) -> list[tuple[str, str, bytes]]:
        """Return (node, endpoint, disk id) of every member, sorted by node."""
        return [seat[:3] for seat in self.seats().values()]

    def load(self, table: str, key: bytes, record: bytes) -> None:
        fields = tuple(decode(record))
        self.table.put(key, fields)
        self.version = fields[7] if len(fields) > 2 else 0

    def _store(self, seats: Iterable[Seat], version: int) -> None:
        for name in self.seats():
            self.table.delete(name.encode())
        for seat in seats:
            self.table.put(seat.name.encode(), (*seat[1:], version) if version else seat[1:3])
        self.version = version

    def _update(self, seats: dict[str, Seat], version: int) -> Reply:
        is_new = seats != self.seats()
        if is_new:
            self._store(seats.values(), version)
            self.context.effects.append(MembersChanged())
        return (is_new,)

    @command(8, is_internal=True)
    def record_disk(self, node: Text, disk_id: Identity) -> Reply:
        """
        Record the disk of a member. Reply: was it new.

        Raises:
            ConditionFailed: There is no such member, or it has another disk.
        """
        seats = self.seats()
        known = _seat(seats, node).disk_id
        if known not in (b"", disk_id):
            raise ConditionFailed(
                f"{node!r} is known with disk {known.hex()}, not {disk_id.hex()}", node=node, known=known
            )
        seats[node] = seats[node]._replace(disk_id=disk_id)
        return self._update(seats, self.context.index if self.version else 0)

    @command(104)
    def request(
        self,
        add: Sequence[tuple[Word, Word, bool]],
        remove: Sequence[Word],
        replace: Sequence[tuple[Word, Text]],
        promote: Sequence[Word],
    ) -> Reply:
        """
        Ask for changes, all or none. Reply: was anything new.

        Args:
            add: Name, endpoint, and whether it is to vote.
            replace: Name, and the endpoint of its new disk; "": the same as before.
            promote: These are to vote, and to stay.

        Raises:
            ConditionFailed: A name is unknown or taken, an endpoint is taken, or no voter would remain.
            QuotaExceeded: There would be too many members.
        """
        seats = self.seats()
        for name, endpoint, is_voter in add:
            new = Seat(name, endpoint, b"", self.context.index, "", VOTER if is_voter else LEARNER)
            seat = seats.setdefault(name, new)
            if (seat.endpoint, seat.goal, seat.fate) != (endpoint, new.goal, ""):
                raise ConditionFailed(
                    f"{name!r} is a member already ({seat.state}): use `replace` for a new disk, or `promote` for a vote",
                    node=name,
                )
        for name in remove:
            seats[name] = _seat(seats, name)._replace(fate=LEAVING, next_endpoint="")
        for name, endpoint in replace:
            seat = _seat(seats, name)
            seats[name] = seat._replace(fate=REPLACED, next_endpoint=endpoint or seat.endpoint)
        for name in promote:
            seats[name] = _seat(seats, name)._replace(goal=VOTER, fate="", next_endpoint="")
        _check(list(seats.values()))
        return self._update(seats, self.context.index)

    @command(105, is_internal=True)
    def settle(self, voters: Sequence[Word], learners: Sequence[Word]) -> Reply:
        """Note the configuration of consensus. It is committed, and the newest in the log. Reply: was anything new."""
        return self._update(self.settled(voters, learners), self.context.index)

    def settled(self, voters: Sequence[str], learners: Sequence[str]) -> dict[str, Seat]:
        """The seats as `settle` would leave them."""
        seats = {}
        for name, seat in self.seats().items():
            role = VOTER if name in voters else LEARNER if name in learners else ""
            if role or not seat.fate:
                seats[name] = seat._replace(role=role)
            elif seat.fate == REPLACED:
                seats[name] = Seat(name, seat.next_endpoint, b"", self.context.index, "", seat.goal)
        return seats

    @query(32)
    def listing(self) -> Reply:
        """Reply: [[node, endpoint, disk id], ...], sorted by node."""
        return (self.all(),)

    @query(106)
    def roster(self) -> Reply:
        """Reply: [seat, ...] sorted by name, and `Context.contacts` of the member that answers."""
        contacts = self.context.contacts()
        # A cluster with its log in etcd has no seats: its members are the processes that run.
        return (list(self.seats().values()) or [Seat(name) for name in contacts], contacts)


def _seat(seats: dict[str, Seat], name: str) -> Seat:
    if name not in seats:
        raise ConditionFailed(f"{name!r} is not a member", node=name)
    return seats[name]


def _check(seats: list[Seat]) -> None:
    if len(seats) > SEATS_MAX:
        raise exceeded("members_max", SEATS_MAX, len(seats))
    if not any(seat.will_vote for seat in seats):
        raise ConditionFailed("no voter would remain: add another member first")
    owners: dict[str, str] = {}
    for seat in seats:
        endpoint = seat.next_endpoint if seat.fate else seat.endpoint
        if endpoint and owners.setdefault(endpoint, seat.name) != seat.name:
            raise ConditionFailed(f"{owners[endpoint]!r} and {seat.name!r} would both listen at {endpoint}")
