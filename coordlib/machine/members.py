"""
The replicated list of the cluster's members, their disks, and the changes to the membership that have been requested.

Raft's configuration says who currently is a voter or a learner, and can only be changed in steps. So each member's
record has both its current `role` and the `goal` that was requested.

An operator's `request` only records what is wanted. The leader then changes the Raft configuration step by step, and
reports each committed step with `settle`, which updates the roles:

* To *add* a member, `request` creates a record without a role. The leader records the member's disk (`record_disk`),
  makes it a learner, and then makes it a voter if that is its goal.
* To *remove* a member, `request` marks it as `LEAVING`. Once it is out of the configuration, its record is deleted.
* To *replace* a member's disk, `request` marks it as `REPLACED`. Once it is out of the configuration, its name gets a
  new record without a role or a disk, and it joins like an added member.

A record's disk id is empty until the disk is first seen, and never changes after that. A member that returns with a
different disk has forgotten its votes and the entries that it acknowledged, so it must not count towards a majority.

Invariant: a name gets a new record only after a configuration without that name has been committed. The new disk
therefore never inherits the role of the old one.

`MemberRegistry` also has the command and the query for the cluster's date, `log_time` and `date`.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from coordlib.cbor import decode, encode
from coordlib.errors import ConditionFailed, UsageError
from coordlib.machine.commands import Identity, Int, KeyRole, Text, Word, command, query
from coordlib.machine.consequences import MembersChanged
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import exceeded
from coordlib.machine.table import Table

__all__ = ["LEARNER", "LEAVING", "REPLACED", "VOTER", "MemberRecord", "MemberRegistry"]

# The values of `MemberRecord.role` and `MemberRecord.goal`.
VOTER: Final = "voter"
LEARNER: Final = "learner"

# The values of `MemberRecord.removal`.
LEAVING: Final = "leaving"
REPLACED: Final = "replaced"

MEMBERS_MAX: Final = 30
"""The maximum number of members, which leaves room to replace every member of the largest new cluster at once."""

NAME_LENGTH_MAX: Final = 63
"""
The maximum length of a member's name.

It matches the limit in the settings, and keeps names short enough to transmit.
"""


class MemberRecord(NamedTuple):
    """
    The record of one member and its disk. The defaults describe a founding member.

    The fields are sent over the network and stored on disk, so their order must not change.
    """

    name: str
    endpoint: str = ""  # if empty, each member takes it from its own settings
    disk_id: bytes = b""  # empty until the disk is first seen
    since: int = 0  # the index of the entry that created the record
    role: str = VOTER  # the role in the Raft configuration, or empty if it has none
    goal: str = VOTER  # the requested role
    removal: str = ""  # LEAVING, REPLACED, or empty if the member is staying
    next_endpoint: str = ""  # the endpoint of the record that will replace this one

    @property
    def state(self) -> str:
        """The member's state for display: "voter", "learner", "joining", "leaving" or "replaced"."""
        if self.removal:
            return self.removal
        return self.role if self.role == self.goal else "joining"

    @property
    def will_vote(self) -> bool:
        """Whether the member will be a voter once the requested changes are complete."""
        return self.goal == VOTER and not self.removal


class MemberRegistry(Kind):
    """
    The replicated records of all the cluster's members.

    Attributes:
        version: The index of the entry that last changed the records, or 0 if the membership has never changed.
    """

    FIELDS = ("version",)
    TABLES = ("table",)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # Maps each name to the other fields of its record. Snapshots store the table in this form.
        self.table: Table[tuple[Any, ...]] = Table(context, encode)
        self.version = 0

    def set_founders(self, members: Iterable[tuple[str, str, bytes]]) -> None:
        """
        Replace all members with the founders of a new cluster, each given as (name, endpoint, disk id).

        The disk id may be empty. This is not a command, but sets the state to which the log is then applied.
        """
        self._store([MemberRecord(*member) for member in members], version=0)

    def records(self) -> dict[str, MemberRecord]:
        """Return the members' records, keyed and sorted by name."""
        return {key.decode(): MemberRecord(key.decode(), *record) for key, record in self.table.items()}

    def all(self) -> list[tuple[str, str, bytes]]:
        """Return (node, endpoint, disk id) of every member, sorted by node."""
        return [(record.name, record.endpoint, record.disk_id) for record in self.records().values()]

    def load(self, table: str, key: bytes, record: bytes) -> None:
        self.table.put(key, tuple(decode(record)))

    def _store(self, records: Iterable[MemberRecord], version: int) -> None:
        """Replace all records."""
        for name in self.records():
            self.table.delete(name.encode())
        for record in records:
            _name, *other_fields = record
            self.table.put(record.name.encode(), tuple(other_fields))
        self.version = version

    def _update(self, records: dict[str, MemberRecord], version: int) -> tuple[bool]:
        """Replace all records if `records` differ from them, and return the reply that says whether they did."""
        has_changed = records != self.records()
        if has_changed:
            self._store(records.values(), version)
            self.context.consequences.append(MembersChanged())
        return (has_changed,)

    def _newcomer(self, name: str, endpoint: str, goal: str) -> MemberRecord:
        """Return the record of a member that joins now, and so has neither a known disk nor a role."""
        return MemberRecord(name, endpoint, disk_id=b"", since=self.context.index, role="", goal=goal)

    @command(10, KeyRole.MEMBER, is_internal=True)
    def log_time(self, date_offset_ms: Int) -> tuple[()]:
        """
        Set the offset between the cluster's elapsed time and the wall-clock date.

        The date is the elapsed time plus the offset. Every command carries the elapsed time, so the leader also logs
        this one when it only needs to record that time.
        """
        self.context.date_offset_ms = date_offset_ms
        return ()

    @command(8, KeyRole.MEMBER, is_internal=True)
    def record_disk(self, node: Text, disk_id: Identity) -> tuple[bool]:
        """
        Record a member's disk id, and reply with whether it was previously unknown.

        Raises:
            ConditionFailed: The member does not exist, or is already recorded with a different disk.
        """
        records = self.records()
        known = _existing_record(records, node).disk_id
        if known not in (b"", disk_id):
            raise ConditionFailed(
                f"{node!r} is known with disk {known.hex()}, not {disk_id.hex()}", node=node, known=known
            )
        records[node] = records[node]._replace(disk_id=disk_id)
        # While the version is 0, the cluster has only its founding members. Seeing their disks for the first time does
        # not count as a change of the membership, so the version stays 0.
        version = self.context.index if self.version else 0
        return self._update(records, version)

    @command(107, KeyRole.MEMBER, is_internal=True)
    def record_endpoint(self, node: Text, disk_id: Identity, endpoint: Word) -> tuple[bool]:
        """
        Record the endpoint to which a member has moved, and reply with whether the record changed.

        Raises:
            ConditionFailed: The member does not exist, or no longer has this disk.
        """
        records = self.records()
        if _existing_record(records, node).disk_id != disk_id:
            raise ConditionFailed(f"{node!r} does not have the disk {disk_id.hex()}", node=node)
        records[node] = records[node]._replace(endpoint=endpoint)
        return self._update(records, self.context.index)

    @command(104, KeyRole.MEMBER)
    def request(
        self,
        add: Sequence[tuple[Word, Word, bool]],
        remove: Sequence[Word],
        replace: Sequence[tuple[Word, Text]],
        promote: Sequence[Word],
    ) -> tuple[bool]:
        """
        Request a set of membership changes atomically, and reply with whether any record changed.

        Args:
            add: The name and endpoint of each new member, and whether it should be a voter.
            remove: The names of the members to remove.
            replace: The name of each member whose disk is to be replaced, and its new endpoint, or "" to keep the old
                one.
            promote: The names of the members that should become voters. Any pending removal is cancelled.

        Raises:
            ConditionFailed: A name is unknown or taken, an endpoint is taken, or no voter would remain.
            QuotaExceeded: There would be too many members.
            UsageError: A name is too long.
        """
        records = self.records()
        for name, endpoint, is_voter in add:
            if len(name) > NAME_LENGTH_MAX:
                raise UsageError(f"a member's name has at most {NAME_LENGTH_MAX} characters, not {len(name)}")
            goal = VOTER if is_voter else LEARNER
            record = records.setdefault(name, self._newcomer(name, endpoint, goal))
            # Adding a member again is harmless, provided that the request is the same.
            if record.endpoint != endpoint or record.goal != goal or record.removal:
                raise ConditionFailed(
                    f"{name!r} is a member already ({record.state}): use `replace` for a new disk, "
                    "or `promote` for a vote",
                    node=name,
                )
        for name in remove:
            records[name] = _existing_record(records, name)._replace(removal=LEAVING, next_endpoint="")
        for name, endpoint in replace:
            record = _existing_record(records, name)
            records[name] = record._replace(removal=REPLACED, next_endpoint=endpoint or record.endpoint)
        for name in promote:
            records[name] = _existing_record(records, name)._replace(goal=VOTER, removal="", next_endpoint="")
        _check_membership(list(records.values()))
        return self._update(records, self.context.index)

    @command(105, KeyRole.MEMBER, is_internal=True)
    def settle(self, voters: Sequence[Word], learners: Sequence[Word]) -> tuple[bool]:
        """Record the latest Raft configuration, which must be committed, and reply with whether any record changed."""
        return self._update(self.settled(voters, learners), self.context.index)

    def settled(self, voters: Sequence[str], learners: Sequence[str]) -> dict[str, MemberRecord]:
        """Return the records that `settle` would produce for this configuration, without storing them."""
        records = {}
        for name, record in self.records().items():
            if name in voters:
                records[name] = record._replace(role=VOTER)
            elif name in learners:
                records[name] = record._replace(role=LEARNER)
            elif not record.removal:  # the member is waiting to be added to the configuration
                records[name] = record._replace(role="")
            elif record.removal == REPLACED:  # the old disk is out of the configuration, so the new one may join
                records[name] = self._newcomer(name, record.next_endpoint, record.goal)
            # Otherwise the member has left, and its record is dropped.
        return records

    @query(33, KeyRole.READ_ONLY)
    def date(self) -> tuple[int]:
        """
        Reply with the cluster's wall-clock time in ms since 1970.

        The leader reports the current time. Other members report the time of the last applied command.
        """
        context = self.context
        now_ms = context.present_ms()
        return (now_ms + context.date_offset_ms,)

    @query(106, KeyRole.READ_ONLY)
    def member_list(self) -> tuple[list[MemberRecord], dict[str, tuple[str, bool]]]:
        """Reply with the members' records, sorted by name, and their addresses and reachability as seen from here."""
        contacts = self.context.contacts()
        records = list(self.records().values())
        if not records:
            # A cluster whose log is in etcd has no records. Its members are simply the running processes.
            records = [MemberRecord(name) for name in contacts]
        return records, contacts


def _existing_record(records: dict[str, MemberRecord], name: str) -> MemberRecord:
    if name not in records:
        raise ConditionFailed(f"{name!r} is not a member", node=name)
    return records[name]


def _check_membership(records: list[MemberRecord]) -> None:
    """Raise an error if there would be too many members, no voter, or two members at one endpoint."""
    if len(records) > MEMBERS_MAX:
        raise exceeded("members_max", MEMBERS_MAX, len(records))
    if not any(record.will_vote for record in records):
        raise ConditionFailed("no voter would remain: add another member first")
    owners: dict[str, str] = {}
    for record in records:
        # Compare the endpoints that will be in use after the changes. A member that is leaving will have none.
        endpoint = record.next_endpoint if record.removal else record.endpoint
        if not endpoint:
            continue
        if endpoint in owners:
            raise ConditionFailed(f"{owners[endpoint]!r} and {record.name!r} would both listen at {endpoint}")
        owners[endpoint] = record.name
