"""The members of the cluster: who belongs to it, with which disk, and which changes were asked for.

A command only notes a change. The leader then changes the configuration of consensus step by step, and reports each step
with `settle`::

   request ──▶ no role ──record_disk, settle──▶ learner ──settle──▶ voter
                  ▲                                └──── settle ──────┤
                  └── replaced: the name gets a new record ───────────┴──▶ leaving: the record is deleted

The disk id of a record is empty until the disk is first seen. From then on it never changes: a member that comes back with
another disk has lost its promises, and must not count.

Invariant: a name gets a new record only after a configuration without this name is committed.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from coordlib.cbor import decode, encode
from coordlib.errors import ConditionFailed, UsageError
from coordlib.machine.commands import Identity, Int, KeyRole, Reply, Text, Word, command, query
from coordlib.machine.effects import MembersChanged
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import exceeded
from coordlib.machine.table import Table

__all__ = ["LEARNER", "LEAVING", "REPLACED", "VOTER", "MemberRecord", "MemberRegistry"]

VOTER: Final = "voter"
LEARNER: Final = "learner"
LEAVING: Final = "leaving"
REPLACED: Final = "replaced"

MEMBERS_MAX: Final = 30
"""Room to exchange all members of the largest new cluster at once."""

NAME_LENGTH_MAX: Final = 63
"""As in the settings. Members could not send a much longer name to each other."""


class MemberRecord(NamedTuple):
    """The place of one disk in the cluster. The defaults are those of a founding member. Wire, Disk: the order of fields."""

    name: str
    endpoint: str = ""  # "": the settings of each member tell it
    disk_id: bytes = b""  # b"": not seen yet
    since: int = 0  # index of the entry that made the record
    role: str = VOTER  # in the configuration of consensus; "": not in it
    goal: str = VOTER  # the role that was asked for
    removal: str = ""  # LEAVING or REPLACED; "": it stays
    next_endpoint: str = ""  # of the record that replaces this one

    @property
    def state(self) -> str:
        """For people: "voter", "learner", "joining", "leaving" or "replaced"."""
        return self.removal or (self.role if self.role == self.goal else "joining")

    @property
    def will_vote(self) -> bool:
        return self.goal == VOTER and not self.removal


class MemberRegistry(Kind):
    """
    All members.

    Attributes:
        version: Index of the entry that last changed the records. 0: the cluster has its founding members, as it always had.
    """

    FIELDS = ("version",)
    TABLES = ("table",)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # Disk: name -> the other fields of its record
        self.table: Table[tuple[Any, ...]] = Table(context, encode)
        self.version = 0

    def found(self, members: Iterable[tuple[str, str, bytes]]) -> None:
        """Set the members of a new cluster: (node, endpoint, disk id or empty)."""
        self._store([MemberRecord(*member) for member in members], 0)

    def records(self) -> dict[str, MemberRecord]:
        """The records by name, sorted."""
        return {key.decode(): MemberRecord(key.decode(), *record) for key, record in self.table.items()}

    def all(self) -> list[tuple[str, str, bytes]]:
        """Return (node, endpoint, disk id) of every member, sorted by node."""
        return [record[:3] for record in self.records().values()]

    def load(self, table: str, key: bytes, record: bytes) -> None:
        self.table.put(key, tuple(decode(record)))

    def _store(self, records: Iterable[MemberRecord], version: int) -> None:
        for name in self.records():
            self.table.delete(name.encode())
        for record in records:
            self.table.put(record.name.encode(), record[1:])
        self.version = version

    def _update(self, records: dict[str, MemberRecord], version: int) -> Reply:
        is_new = records != self.records()
        if is_new:
            self._store(records.values(), version)
            self.context.effects.append(MembersChanged())
        return (is_new,)

    @command(10, KeyRole.MEMBER, is_internal=True)
    def log_time(self, date_offset_ms: Int) -> Reply:
        """Set the date by the members' clocks. Like every entry, it also makes the elapsed time durable."""
        self.context.date_offset_ms = date_offset_ms
        return ()

    @command(8, KeyRole.MEMBER, is_internal=True)
    def record_disk(self, node: Text, disk_id: Identity) -> Reply:
        """
        Record the disk of a member. Reply: was it new.

        Raises:
            ConditionFailed: There is no such member, or it has another disk.
        """
        records = self.records()
        known = _record(records, node).disk_id
        if known not in (b"", disk_id):
            raise ConditionFailed(
                f"{node!r} is known with disk {known.hex()}, not {disk_id.hex()}", node=node, known=known
            )
        records[node] = records[node]._replace(disk_id=disk_id)
        return self._update(records, self.context.index if self.version else 0)

    @command(104, KeyRole.MEMBER)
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
            UsageError: A name is too long.
        """
        records = self.records()
        for name, endpoint, is_voter in add:
            if len(name) > NAME_LENGTH_MAX:
                raise UsageError(f"a member's name has at most {NAME_LENGTH_MAX} characters, not {len(name)}")
            new = MemberRecord(name, endpoint, b"", self.context.index, "", VOTER if is_voter else LEARNER)
            record = records.setdefault(name, new)
            if (record.endpoint, record.goal, record.removal) != (endpoint, new.goal, ""):
                raise ConditionFailed(
                    f"{name!r} is a member already ({record.state}): use `replace` for a new disk, or `promote` for a vote",
                    node=name,
                )
        for name in remove:
            records[name] = _record(records, name)._replace(removal=LEAVING, next_endpoint="")
        for name, endpoint in replace:
            record = _record(records, name)
            records[name] = record._replace(removal=REPLACED, next_endpoint=endpoint or record.endpoint)
        for name in promote:
            records[name] = _record(records, name)._replace(goal=VOTER, removal="", next_endpoint="")
        _check(list(records.values()))
        return self._update(records, self.context.index)

    @command(105, KeyRole.MEMBER, is_internal=True)
    def settle(self, voters: Sequence[Word], learners: Sequence[Word]) -> Reply:
        """Note the configuration of consensus. It is committed, and the newest in the log. Reply: was anything new."""
        return self._update(self.settled(voters, learners), self.context.index)

    def settled(self, voters: Sequence[str], learners: Sequence[str]) -> dict[str, MemberRecord]:
        """The records as `settle` would leave them."""
        records = {}
        for name, record in self.records().items():
            role = VOTER if name in voters else LEARNER if name in learners else ""
            if role or not record.removal:
                records[name] = record._replace(role=role)
            elif record.removal == REPLACED:
                records[name] = MemberRecord(
                    name, record.next_endpoint, b"", self.context.index, "", record.goal
                )
        return records

    @query(32, KeyRole.READ_ONLY)
    def listing(self) -> Reply:
        """Reply: [[node, endpoint, disk id], ...], sorted by node."""
        return (self.all(),)

    @query(33, KeyRole.READ_ONLY)
    def date(self) -> Reply:
        """Reply: the date in ms since 1970. The leader replies with the present one, others with that of the last entry."""
        context = self.context
        now_ms = context.present_ms()
        return (now_ms + context.date_offset_ms,)

    @query(106, KeyRole.READ_ONLY)
    def member_list(self) -> Reply:
        """Reply: [record, ...] sorted by name, and `Context.contacts` of the member that answers."""
        contacts = self.context.contacts()
        # A cluster with its log in etcd has no records: its members are the processes that run.
        return (list(self.records().values()) or [MemberRecord(name) for name in contacts], contacts)


def _record(records: dict[str, MemberRecord], name: str) -> MemberRecord:
    if name not in records:
        raise ConditionFailed(f"{name!r} is not a member", node=name)
    return records[name]


def _check(records: list[MemberRecord]) -> None:
    if len(records) > MEMBERS_MAX:
        raise exceeded("members_max", MEMBERS_MAX, len(records))
    if not any(record.will_vote for record in records):
        raise ConditionFailed("no voter would remain: add another member first")
    owners: dict[str, str] = {}
    for record in records:
        endpoint = record.next_endpoint if record.removal else record.endpoint
        if endpoint and owners.setdefault(endpoint, record.name) != record.name:
            raise ConditionFailed(f"{owners[endpoint]!r} and {record.name!r} would both listen at {endpoint}")
