"""Checks that Raft membership changes are legal, and that committed entries are stored by a quorum."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from coordlib.node.disk_log.configuration import ConfigurationEntry
from coordlib.raft.messages import Configuration, Entry
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.marks import Marks

__all__ = ["Configurations"]


class Configurations:
    """
    Tracks every Raft configuration that any member has written to its log.

    Args:
        committed_term: Returns the term of the committed entry at an index, or 0 if none is known.
    """

    def __init__(self, founders: Sequence[str], marks: Marks, committed_term: Callable[[int], int]) -> None:
        self._written = {(0, 0): Configuration(tuple(sorted(founders)))}  # by index and term
        self._marks = marks
        self._committed_term = committed_term

    def _in_force(self, index: int, terms: dict[int, int]) -> tuple[int, int]:
        """
        Find the configuration that applies at `index` in a member's log, and return its entry's (index, term).

        `terms` maps each index in that log to its term.
        """
        return max(
            (at, term) for at, term in self._written if at <= index and terms.get(at, self._committed_term(at)) == term
        )

    def written(self, entry: Entry, terms: dict[int, int], last_index: Callable[[str], int]) -> None:
        """
        Check a configuration entry that a member has written to disk.

        Args:
            terms: The term of each entry on that disk, by index.
            last_index: Returns the last index on the disk of the named member.
        """
        if (entry.index, entry.term) in self._written:
            return
        position = self._in_force(entry.index - 1, terms)
        old = self._written[position]
        new, _, records = ConfigurationEntry.decode(entry.data)
        self._written[entry.index, entry.term] = new
        if (new.outgoing or new.voters) != old.voters or (old.outgoing and new.outgoing):
            raise Violation("joint consensus", f"entry {entry.index} goes from {old} to {new}")
        if self._committed_term(position[0]) != position[1]:
            raise Violation("joint consensus", f"entry {entry.index} follows {old}, which is not committed")
        for record in records:
            if record.name in new.voters and record.name not in old.voters and last_index(record.name) < record.since:
                raise Violation("caught up", f"entry {entry.index} lets {record.name} vote without the log")
        if new.outgoing and not set(new.voters) & set(new.outgoing):
            self._marks.hit("voters_all_exchanged")
        if old.outgoing and position[1] != entry.term:
            self._marks.hit("joint_ended_by_another_leader")

    def is_quorum(self, holders: Collection[str], index: int, terms: dict[int, int]) -> bool:
        """
        Return whether enough members have stored the entry at `index` for it to be committed.

        `holders` names the members that have the entry. They must form a quorum in the configuration that applies at
        `index`, or in any configuration written after that index.
        """
        in_force = self._in_force(index, terms)
        return any(
            all(2 * sum(name in holders for name in half) > len(half) for half in (voters, outgoing or voters))
            for position, (voters, _, outgoing) in self._written.items()
            if position == in_force or position[0] > index
        )
