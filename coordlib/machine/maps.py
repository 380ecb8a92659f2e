"""
The replicated state behind `cluster.map()`: named maps from bytes to bytes, and the commands and queries that use them.

Each method of a Python mapping corresponds to a single command, and is therefore atomic. A command's reply ends with
the revision at which its effect can be read.

A map stores a *record* for each key, which is a header with the key's revisions, followed by the value. Values are
compared as bytes. A map exists only while it has a key. Three things are kept beside the maps:

* A map's history can outlive the map (`map_histories`). It serves watches (`map_changes`), reads at past revisions, and
  the check that a range that a transaction has read is unchanged.
* A key may have an *expiry*: a deadline, or a session whose end deletes the key (`expiry`).
* A cursor keeps a map as it was at one revision while a client reads it page by page (`cursor`).

`RESERVED_MAPS` are the maps behind coordlib's own primitives, such as elections. Each is guaranteed some space, its
*reserve*, so that those primitives keep working when the application has filled the state.
"""

import struct
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from coordlib.cbor import MALFORMED, encode, read
from coordlib.errors import ConditionFailed, KeyExists, QuotaExceeded, RevisionCompacted, UsageError, invariant
from coordlib.machine.commands import INT_RANGE, Int, KeyRole, Name, Topics, Uint, command, condition, query, write
from coordlib.machine.cursor import MapCursors
from coordlib.machine.expiry import EXPIRY_BYTES, ExpiryEntry, ExpiryIndex
from coordlib.machine.history import History
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES, RESERVED_MAPS, exceeded
from coordlib.machine.map_arguments import Bound, HistorySize, Key, Names, Pairs, Value
from coordlib.machine.map_changes import MapChanges
from coordlib.machine.map_histories import MapHistories
from coordlib.machine.map_replies import KeyReport, MapRow, PlainChangeRow, ScanPage, VersionRow
from coordlib.machine.outcome_ledger import Ledger
from coordlib.machine.restore_gaps import Gaps
from coordlib.machine.table import BytesTable, Table

__all__ = ["LEASES_MAP", "VALUE_AT", "Maps"]

LEASES_MAP: Final = b"coordlib.lease"

# The header of a record has three numbers: the revision that created the key, the revision that last modified it (its
# *mod revision*), and its version, which counts the writes since it was created.
_HEADER = struct.Struct(">QQQ")
VALUE_AT = _HEADER.size  # where the value begins in a record
_MOD_REVISION: Final = 1  # the index of that number in the header
_pack_header = _HEADER.pack
_header_of = _HEADER.unpack_from

PAGE_BYTES_MAX = 1024 * 1024  # the size at which a query ends its reply, and leaves the rest for another page
TIDY_KEYS_MAX = 256  # the number of expired keys that one `tidy` removes
_LOOKBACK_MAX = 10_000  # the number of changes that `range_is_at` may scan, which takes about 1 ms
_CHANGE_BYTES = 32  # the size of a change in a reply, excluding its key and records

_NO_SESSION: Final = 0  # in an expiry: the key does not depend on a session
_NO_DEADLINE: Final = 0  # in an expiry: the key has no ttl


class _ValueWithExpiry(NamedTuple):
    """A value to be written that expires after a ttl or when a session ends, whichever comes first."""

    value: bytes
    ttl_ms: int | None
    session: int = _NO_SESSION
    keeps_expiry: bool = False  # if true, the key's existing deadline or session takes precedence


def _with_ttl(value: bytes | None, ttl_ms: int | None) -> bytes | _ValueWithExpiry | None:
    if value is None or ttl_ms is None:
        return value
    return _ValueWithExpiry(value, ttl_ms)


Changes: TypeAlias = dict[bytes, Mapping[bytes, bytes | _ValueWithExpiry | None]]
"""The values to write, by map and key. A value of None deletes the key."""


class Maps(Kind):
    """The replicated state of all maps, including their histories and expiring keys."""

    FIELDS = ("revisions", "forgotten", "cleared", "gaps")

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.maps: dict[bytes, BytesTable] = {}
        self.revisions: dict[bytes, int] = {}  # the revision of each map's last change
        self.histories = MapHistories(context, self.maps)
        self.expiries = ExpiryIndex(context, RESERVED_MAPS)  # expired keys of coordlib's own maps are removed first
        # When `clear` empties a large map, it leaves the expiries of the deleted keys for `tidy` to remove in batches.
        # This maps the name of each such map to the key at which the next batch starts.
        self.cleared: dict[bytes, bytes] = {}
        self._cursors = MapCursors(context, self.maps, self.histories)
        self._watches = MapChanges(context, self.histories, self._was_unchanged_before_history)

    # --- commands -----------------------------------------------------------------------------------------

    @command(32, KeyRole.CLIENT)
    def put(self, name: Name, key: Key, value: Value) -> tuple[int]:
        """Set `key` to `value`, and reply with the revision."""
        return self._check_and_change({name: {key: value}})

    @command(33, KeyRole.CLIENT)
    def insert(self, name: Name, key: Key, value: Value) -> tuple[int]:
        """
        Add a new key, and reply with the revision.

        Raises:
            KeyExists: The key already exists.
        """
        present = self._record(name, key)
        if present is not None:
            raise _key_exists_error(present)
        return self._check_and_change({name: {key: value}})

    @command(34, KeyRole.CLIENT)
    def setdefault(self, name: Name, key: Key, value: Value, ttl_ms: Uint | None = None) -> tuple[bytes, bool, int]:
        """Set `key` if it is absent. Reply with its resulting value, whether it was inserted, and the revision."""
        present = self._record(name, key)
        if present is not None:
            return present[VALUE_AT:], False, self.context.index
        (revision,) = self._check_and_change({name: {key: _with_ttl(value, ttl_ms)}})
        return value, True, revision

    @command(35, KeyRole.CLIENT)
    def delete(self, name: Name, key: Key) -> tuple[bool, int]:
        """Delete `key`, and reply with whether it existed and the revision."""
        return self._remove_key(name, key) is not None, self.context.index

    @command(36, KeyRole.CLIENT)
    def pop(self, name: Name, key: Key) -> tuple[bytes | None, int]:
        """Delete `key`, and reply with its former value (None if it was absent) and the revision."""
        return self._remove_key(name, key), self.context.index

    @command(37, KeyRole.CLIENT)
    def popitem(self, name: Name) -> tuple[bytes | None, bytes | None, int]:
        """
        Remove the smallest key.

        Reply with the key and its value (both None if the map is empty), and the revision.
        """
        table = self.maps.get(name)
        if table is None:
            return None, None, self.context.index
        key, _ = next(table.items())  # a map exists while it has a key
        return key, self._remove_key(name, key), self.context.index

    @command(38, KeyRole.CLIENT)
    def update(self, name: Name, pairs: Pairs, ttl_ms: Uint | None = None) -> tuple[int]:
        """Set several keys atomically, and reply with the revision."""
        return self._check_and_change({name: {key: _with_ttl(value, ttl_ms) for key, value in pairs.items()}})

    @command(39, KeyRole.CLIENT)
    def clear(self, name: Name) -> tuple[int, int]:
        """
        Remove all keys, and reply with the number removed and the revision.

        With more than `update_pairs_max` keys, recording each deletion would be too slow, so the history is reset
        instead.
        """
        index = self.context.index
        table = self.maps.get(name)
        if table is None:
            return 0, index
        count = len(table)
        if count <= self.context.limits.update_pairs_max:
            for key in [key for key, _ in table.items()]:
                self._remove_key(name, key)
        else:
            del self.maps[name], self.revisions[name]
            table.clear()
            if self.expiries.keys_of(name, start=b"", limit=1):
                self.cleared[name] = b""
            self.histories.reset(name)
            # The deleted keys are not recorded one by one, so transactions can no longer be told exactly what has
            # changed, and every watch on this map must be woken.
            self.context.recent_changes.reset(index)
            self._watches.announce(name, key=None)
        return count, index

    @command(40, KeyRole.CLIENT)
    def compare_and_set(
        self, name: Name, key: Key, expected: Value | None, new: Value | None, ttl_ms: Uint | None = None
    ) -> tuple[bool, bytes | None, int]:
        """
        Set `key` to `new` if its current value is `expected`. For both arguments, None means that the key is absent.

        Reply with whether the value matched, the actual value if it did not, and the revision.
        """
        current = self._value(name, key)
        if current != expected:
            return False, current, self.context.index
        (revision,) = self._check_and_change({name: {key: _with_ttl(new, ttl_ms)}})
        return True, None, revision

    @command(46, KeyRole.CLIENT)
    def compare_and_change(self, name: Name, key: Key, expected: Value, new: Value) -> tuple[bool, bytes | None, int]:
        """
        Set `key` to `new` and reply as `compare_and_set` does, but never remove an expiry.

        Raises:
            ConditionFailed: The key has the expected value, and an expiry. The detail `expiring_in` names the map.
        """
        current = self._value(name, key)
        if current != expected:
            return False, current, self.context.index
        self._require_no_expiry(name, key)
        (revision,) = self._check_and_change({name: {key: new}})
        return True, None, revision

    @command(43, KeyRole.CLIENT)
    def put_expiring(
        self, name: Name, key: Key, value: Value, ttl_ms: Uint | None, ends_with_session: bool, is_new: bool = False
    ) -> tuple[int]:
        """
        Set a key that expires after `ttl_ms` or when the sending session ends, and reply with the revision.

        A later write without a ttl makes the key permanent, but `add` keeps the expiry. A new key in `LEASES_MAP` is
        a lease, for which the reply is its fencing token instead.

        Args:
            is_new: If true, require the key to be absent, as `insert` does.

        Raises:
            QuotaExceeded: `session_keys_max` or another limit would be exceeded.
            KeyExists: `is_new` is true and the key already exists.
        """
        if is_new:
            present = self._record(name, key)
            if present is not None:
                raise _key_exists_error(present)
        self._check_put_expiring(name, key, value, ttl_ms, ends_with_session)
        session = self.context.session if ends_with_session else _NO_SESSION
        self.change({name: {key: _ValueWithExpiry(value, ttl_ms, session)}})
        if is_new and name == LEASES_MAP:
            return (self.context.take_lease_token(),)
        return (self.context.index,)

    @command(44, KeyRole.CLIENT)
    def add(self, name: Name, key: Key, amount: Int, ttl_ms: Uint | None = None) -> tuple[int, int]:
        """
        Add `amount` to a CBOR-encoded integer value, and reply with the new value and the revision.

        A missing key counts as 0. The key keeps its existing expiry, and `ttl_ms` applies only if it has no ttl yet.

        Raises:
            UsageError: The existing value is not an integer.
            QuotaExceeded: The new value does not fit in 64 bits.
        """
        value = self._value_after_adding(name, key, amount)
        (revision,) = self._check_and_change({name: {key: _ValueWithExpiry(encode(value), ttl_ms, keeps_expiry=True)}})
        return value, revision

    def _value_after_adding(self, name: bytes, key: bytes, amount: int) -> int:
        """Return the value that `add` would store, or raise its errors."""
        record = self._record(name, key)
        value: Any = 0
        if record is not None:
            try:
                # Nine bytes hold the longest integer, and any other value is not worth decoding.
                value = read(record[VALUE_AT : VALUE_AT + 9])
            except MALFORMED:
                value = None
            if type(value) is not int:
                raise UsageError("the value of this key is not an int, so nothing can be added to it")
        total: int = value + amount
        if total not in INT_RANGE:
            raise QuotaExceeded(
                f"the value is {value} and would become {total}: an int has 64 bits",
                limit="int",
                maximum=INT_RANGE[-1],
                wanted=total,
            )
        return total

    @command(41, KeyRole.CLIENT)
    def keep_history(self, name: Name, changes_max: Uint | None, age_ms_max: Uint | None) -> tuple[int]:
        """
        Set a map's history limits, which persist even while it is empty.

        None selects the default. Reply with the revision.

        Raises:
            QuotaExceeded: Too many maps already have keys or settings (`maps_max`).
        """
        self.histories.configure(name, changes_max, age_ms_max)
        return (self.context.index,)

    @command(45, KeyRole.MEMBER)
    def limit_history(self, size_bytes: HistorySize) -> tuple[()]:
        """Set `history_size_bytes_max`. If the histories exceed the new limit, `tidy` shrinks them gradually."""
        self.context.limits = self.context.limits._replace(history_size_bytes_max=size_bytes)
        return ()

    # --- checks before a command is appended --------------------------------------------------------------
    #
    # These let the leader reject a command that would exceed a limit before it reaches the log.

    @put.before_append
    def _check_put(self, name: bytes, key: bytes, value: bytes, ttl_ms: int | None = None) -> None:
        self.context.check_room(self.growth({name: {key: _with_ttl(value, ttl_ms)}}))

    @insert.before_append
    @setdefault.before_append
    def _check_insert(self, name: bytes, key: bytes, value: bytes, ttl_ms: int | None = None) -> None:
        if self._record(name, key) is None:
            self._check_put(name, key, value, ttl_ms)

    @update.before_append
    def _check_update(self, name: bytes, pairs: Pairs, ttl_ms: int | None) -> None:
        values = {key: _with_ttl(value, ttl_ms) for key, value in pairs.items()}
        self.context.check_room(self.growth({name: values}))

    @compare_and_set.before_append
    @compare_and_change.before_append
    def _check_compare_and_set(
        self, name: bytes, key: bytes, expected: bytes | None, new: bytes | None, ttl_ms: int | None = None
    ) -> None:
        if new is not None and self._value(name, key) == expected:
            self._check_put(name, key, new, ttl_ms)

    @put_expiring.before_append
    def _check_put_expiring(
        self, name: bytes, key: bytes, value: bytes, ttl_ms: int | None, ends_with_session: bool, is_new: bool = False
    ) -> None:
        context = self.context
        if is_new and self._record(name, key) is not None:
            # The command adds nothing, so no limit applies. Let it reach the log, where it fails with `KeyExists` and
            # that reply is stored for retries.
            return
        expiry = self.expiries.get(name, key)
        is_ours_already = expiry is not None and expiry.session == context.session
        if ends_with_session and not is_ours_already:
            count = self.expiries.count_of(context.session) + 1
            maximum = context.limits.session_keys_max
            if name in RESERVED_MAPS:
                maximum *= 2  # so that the application's keys cannot use up the allowance of coordlib's primitives
            if count > maximum:
                raise exceeded("session_keys_max", maximum, count)
        session = context.session if ends_with_session else _NO_SESSION
        context.check_room(self.growth({name: {key: _ValueWithExpiry(value, ttl_ms, session)}}))

    @add.before_append
    def _check_add(self, name: bytes, key: bytes, amount: int, ttl_ms: int | None) -> None:
        self._check_put(name, key, encode(self._value_after_adding(name, key, amount)), ttl_ms)

    @keep_history.before_append
    def _check_keep_history(self, name: bytes, changes_max: int | None, age_ms_max: int | None) -> None:
        self.histories.check_may_configure(name)

    # --- in transactions ----------------------------------------------------------------------------------
    #
    # A commit tests its conditions to check that what the transaction has read is still true. If they hold, each of its
    # writes adds to `changes`, which `growth` and `change` then handle together.

    @condition(0)
    def key_is_at(self, name: Name, key: Key, revision: Uint) -> bool:
        """Return True if the key was last changed at `revision`. A revision of 0 matches an absent key."""
        record = self._record(name, key)
        mod_revision = 0 if record is None else _header_of(record)[_MOD_REVISION]
        return mod_revision == revision

    @condition(1)
    def range_is_at(self, name: Name, revision: Uint, start: Bound = b"", stop: Bound | None = None) -> bool:
        """
        Return True if no key with start <= key < stop has changed after `revision`.

        To be safe, return False if the changes since `revision` are too numerous to check or are no longer in the
        history.
        """
        history = self.histories.by_name.get(name)
        if history is None:
            # Either the map has never changed, or its history was forgotten. `forgotten` is the newest revision in any
            # such history, so the map has not changed since then.
            return self.histories.forgotten <= revision
        # The history is complete only after the revision `compacted`.
        if history.compacted > revision or history.count_after(revision) > _LOOKBACK_MAX:
            return False
        return not history.has_changed(revision, start, stop)

    @condition(2)
    def key_equals(self, name: Name, key: Key, value: Value | None) -> bool:
        """Return True if the key has the given value. A value of None matches an absent key."""
        return self._value(name, key) == value

    @write(0)
    def put_key(
        self,
        changes: dict[bytes, dict[bytes, Any]],
        name: Name,
        key: Key,
        value: Value,
        ttl_ms: Uint | None = None,
        keeps_expiry: bool = False,
    ) -> None:
        """
        Set a key within a transaction.

        The ttl starts at the commit, and `keeps_expiry` preserves an existing expiry.
        """
        changes.setdefault(name, {})[key] = _ValueWithExpiry(value, ttl_ms, keeps_expiry=keeps_expiry)

    @write(5)
    def change_key(self, changes: dict[bytes, dict[bytes, Any]], name: Name, key: Key, value: Value) -> None:
        """
        Set a key within a batch, but never remove an expiry.

        Raises:
            ConditionFailed: The key has an expiry, as in `compare_and_change`. The batch changes nothing.
        """
        self._require_no_expiry(name, key)
        changes.setdefault(name, {})[key] = value

    @write(1)
    def delete_key(self, changes: dict[bytes, dict[bytes, Any]], name: Name, key: Key) -> None:
        """Delete a key within a transaction, if it exists."""
        changes.setdefault(name, {})[key] = None

    # --- writing ------------------------------------------------------------------------------------------
    #
    # Commands and transactions write in the same way. They collect their writes as `Changes`, which `growth` checks
    # against the limits and `change` then applies.

    def _check_and_change(self, changes: Changes) -> tuple[int]:
        """Check `changes` against the limits and apply them. Return a reply that contains the revision."""
        self.context.check_room(self.growth(changes))
        self.change(changes)
        return (self.context.index,)

    def growth(self, changes: Changes) -> int:
        """
        Return the number of bytes that `changes` count against the size limit of the state, which may be negative.

        Raises:
            QuotaExceeded: There would be too many maps, or the largest map would take the space that is reserved for
                the others.
        """
        limits = self.context.limits
        total_bytes = 0
        added_maps = 0  # the maps that are created, less those that become empty
        largest_bytes = 0  # the current size of the largest map that grows
        for name, values in changes.items():
            table = self.maps.get(name)

            # Add up what this map gains and loses. Overwriting a key counts as a deletion and an insertion.
            added_keys = 0
            records_bytes = 0
            expiries_bytes = 0
            for key, value in values.items():
                if isinstance(value, _ValueWithExpiry):
                    expires = value.ttl_ms is not None or value.session != _NO_SESSION
                    if expires and self.expiries.get(name, key) is None:
                        expiries_bytes += ENTRY_OVERHEAD_BYTES + len(name) + len(key) + EXPIRY_BYTES
                    value = value.value
                old_record = None if table is None else table.get(key)
                if old_record is not None:
                    added_keys -= 1
                    records_bytes -= ENTRY_OVERHEAD_BYTES + len(key) + len(old_record)
                if value is not None:
                    added_keys += 1
                    records_bytes += ENTRY_OVERHEAD_BYTES + len(key) + VALUE_AT + len(value)

            if name in RESERVED_MAPS:
                # These maps do not count towards `maps_max`, and growth within their reserve is free of charge.
                current_bytes = 0 if table is None else table.size_bytes
                if current_bytes + records_bytes <= limits.reserve_size_bytes:
                    records_bytes = min(records_bytes, 0)  # space that is freed still counts
                    expiries_bytes = 0
            elif table is None:
                if added_keys > 0:  # the map gets its first key
                    added_maps += 1
            elif added_keys < 0 and len(table) + added_keys == 0:  # the map loses its last key
                added_maps -= 1

            added_bytes = records_bytes + expiries_bytes
            total_bytes += added_bytes
            if table is not None and added_bytes > 0:
                largest_bytes = max(largest_bytes, table.size_bytes)

        if added_maps > 0:
            map_count = self.usage()["maps_max"] + added_maps
            if map_count > limits.maps_max:
                raise exceeded("maps_max", limits.maps_max, map_count)
        # One large map must not fill the whole state, or every other map would be unable to grow.
        if total_bytes > 0 and largest_bytes > limits.reserve_size_bytes:
            self._check_room_for_others(largest_bytes, total_bytes)
        self.context.data_growth_bytes += total_bytes
        return total_bytes

    def _check_room_for_others(self, map_size_bytes: int, growth_bytes: int) -> None:
        """Raise QuotaExceeded if the largest map would grow into the space that is reserved for the other maps."""
        context = self.context
        maximum = context.limits.state_size_bytes_max - context.limits.reserve_size_bytes
        wanted = context.size_bytes + context.pending_bytes + growth_bytes
        if wanted > maximum and all(table.size_bytes <= map_size_bytes for table in self.maps.values()):
            raise exceeded("state_size_bytes_max", maximum, wanted)

    def change(self, changes: Changes) -> None:
        """Apply `changes` without checking any limit, and record them for watches and transactions."""
        index = self.context.index
        for name, values in changes.items():
            for key, value in values.items():
                if value is None:
                    self._remove_key(name, key)
                    continue
                expiry = None
                if isinstance(value, _ValueWithExpiry):
                    expiry = self._new_expiry(name, key, value)
                    value = value.value
                table = self.maps.get(name)
                if table is None:
                    table = self.maps[name] = BytesTable(self.context)
                old = table.get(key)
                if old is None:
                    created = index
                    version = 0
                else:
                    created, _mod_revision, version = _header_of(old)
                new = _pack_header(created, index, version + 1) + value
                table.put(key, new)
                if expiry is not None:
                    self.expiries.set(name, key, expiry)
                elif len(self.expiries):
                    self.expiries.discard(name, key)
                self.revisions[name] = index
                # Report the write to transactions, which identify a key by the query that reads it, and to watches.
                self.context.recent_changes.add(index, (Maps.get_versioned.number, name, key))
                self._watches.announce(name, key)
                self.histories.add(name, key, new, old)

    def _remove_key(self, name: bytes, key: bytes) -> bytes | None:
        """Remove a key and return its value, or None if it was absent."""
        table = self.maps.get(name)
        record = None if table is None else table.delete(key)
        if table is None or record is None:
            return None
        if len(self.expiries):
            self.expiries.discard(name, key)
        self.revisions[name] = self.context.index
        self.context.recent_changes.add(self.context.index, (Maps.get_versioned.number, name, key))
        self._watches.announce(name, key)
        self.histories.add(name, key, None, record)
        if not len(table):
            del self.maps[name], self.revisions[name]
        return record[VALUE_AT:]

    # --- expiry and clean-up ------------------------------------------------------------------------------
    #
    # Deadlines are in the cluster's elapsed time, and the leader logs `tidy` when one has passed.

    @command(42, KeyRole.MEMBER, is_internal=True)
    def tidy(self) -> tuple[()]:
        """
        Remove one batch of expired keys and old history, which takes a few ms.

        `due_ms` shows whether more work remains.
        """
        now_ms = self.context.now_ms
        for name, key in self.expiries.due(now_ms, TIDY_KEYS_MAX):
            self._expire(name, key)
        if self.cleared:
            self._drop_obsolete_expiries(min(self.cleared))
        self.histories.tidy()
        return ()

    def _drop_obsolete_expiries(self, name: bytes) -> None:
        """Remove one batch of the obsolete expiries that `clear` left behind for the map `name`."""
        keys = self.expiries.keys_of(name, self.cleared.pop(name), TIDY_KEYS_MAX)
        for key in keys:
            if self._current_expiry(name, key) is None:
                self.expiries.discard(name, key)
        if len(keys) == TIDY_KEYS_MAX:  # the batch was full, so the next one continues just after its last key
            self.cleared[name] = keys[-1] + b"\0"

    def due_ms(self) -> int | None:
        """Return the elapsed time at which `tidy` next needs to run, or None if nothing is pending."""
        times = [self.expiries.first_ms(), self.histories.due_ms()]
        if self.cleared:
            times.append(self.context.now_ms)
        return min([time for time in times if time is not None], default=None)

    def end_sessions(self, sessions: list[int]) -> None:
        for session in sessions:
            for name, key in self.expiries.of_session(session):
                self._expire(name, key)

    def _expire(self, name: bytes, key: bytes) -> None:
        """Remove an expired key, together with its entry in the expiry index."""
        if self._current_expiry(name, key) is not None:
            self._remove_key(name, key)
        self.expiries.discard(name, key)

    def _current_expiry(self, name: bytes, key: bytes) -> ExpiryEntry | None:
        """
        Return a key's expiry, or None if it has none.

        After `clear` on a large map, the index still has the expiries of the deleted keys, and such a key may since
        have been written again. An entry therefore counts only if it was made at the key's current mod revision.
        """
        expiry = self.expiries.get(name, key)
        record = self._record(name, key)
        if expiry is None or record is None or _header_of(record)[_MOD_REVISION] != expiry.revision:
            return None
        return expiry

    def _has_expiry(self, name: bytes, key: bytes) -> bool:
        return len(self.expiries) > 0 and self._current_expiry(name, key) is not None

    def _require_no_expiry(self, name: bytes, key: bytes) -> None:
        if self._has_expiry(name, key):
            raise ConditionFailed("the key has an expiry", expiring_in=name)

    def _new_expiry(self, name: bytes, key: bytes, new: _ValueWithExpiry) -> ExpiryEntry | None:
        """Return the expiry that `key` will have once `new` is written, or None if the key will be permanent."""
        deadline_ms = _NO_DEADLINE if new.ttl_ms is None else self.context.now_ms + new.ttl_ms
        session = new.session
        kept = self._current_expiry(name, key) if new.keeps_expiry else None
        if kept is not None:
            session = kept.session
            if kept.deadline_ms != _NO_DEADLINE:
                deadline_ms = kept.deadline_ms
        if deadline_ms == _NO_DEADLINE and session == _NO_SESSION:
            return None
        return ExpiryEntry(self.context.index, deadline_ms, session)

    # --- queries about the current keys -------------------------------------------------------------------

    @query(1, KeyRole.READ_ONLY)
    def get(self, name: Name, key: Key) -> tuple[bytes | None]:
        """Reply with the key's value, or None if it is absent."""
        record = self._record(name, key)
        value = None if record is None else record[VALUE_AT:]
        return (value,)

    @query(12, KeyRole.READ_ONLY)
    def get_many(self, name: Name, keys: Annotated[Sequence[Key], "update_pairs_max"]) -> tuple[list[bytes | None]]:
        """
        Reply with the values of `keys` in order, using None for absent keys.

        The list ends early if the page is full.
        """
        values = [None if record is None else record[VALUE_AT:] for record in self._records_for_page(name, keys)]
        return (values,)

    @query(13, KeyRole.READ_ONLY)
    def get_many_versioned(
        self, name: Name, keys: Annotated[Sequence[Key], "update_pairs_max"]
    ) -> tuple[list[tuple[bytes | None, int]], int]:
        """Reply like `get_many`, but with [value, mod revision] rows, and then with the map's revision."""
        return self._versioned_rows(name, keys), self.revisions.get(name, 0)

    @query(14, KeyRole.READ_ONLY)
    def get_many_for_update(
        self, name: Name, keys: Annotated[Sequence[Key], "update_pairs_max"]
    ) -> tuple[list[tuple[bytes | None, int]], int, list[bool]]:
        """Reply like `get_many_versioned`, and then with whether each key in the rows has an expiry."""
        rows = self._versioned_rows(name, keys)
        return rows, self.revisions.get(name, 0), [self._has_expiry(name, key) for key in keys[: len(rows)]]

    @query(15, KeyRole.READ_ONLY)
    def lifetimes(self, name: Name, keys: Annotated[Sequence[Key], "update_pairs_max"]) -> tuple[list[bool], bool]:
        """Reply with whether each key has an expiry, and then with True, which clients of 0.8.0 expect."""
        return [self._has_expiry(name, key) for key in keys], True

    def _versioned_rows(self, name: bytes, keys: Sequence[bytes]) -> list[tuple[bytes | None, int]]:
        return [
            (None, 0) if record is None else (record[VALUE_AT:], _header_of(record)[_MOD_REVISION])
            for record in self._records_for_page(name, keys)
        ]

    def _records_for_page(self, name: bytes, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the records of as many of the first `keys` as fit in a page."""
        records: list[bytes | None] = []
        size = 0
        for key in keys:
            record = self._record(name, key)
            size += len(record or b"")
            if size > PAGE_BYTES_MAX and records:
                break
            records.append(record)
        return records

    @query(2, KeyRole.READ_ONLY)
    def get_versioned(self, name: Name, key: Key) -> KeyReport:
        """Reply with the key's value and the revisions at which it was written."""
        record = self._record(name, key)
        revision = self.revisions.get(name, 0)
        if record is None:
            return KeyReport(value=None, create_revision=0, mod_revision=0, version=0, map_revision=revision)
        create_revision, mod_revision, version = _header_of(record)
        return KeyReport(record[VALUE_AT:], create_revision, mod_revision, version, revision)

    @query(3, KeyRole.READ_ONLY)
    def contains(self, name: Name, key: Key) -> tuple[bool]:
        """Reply with whether the map contains `key`."""
        return (self._record(name, key) is not None,)

    @query(10, KeyRole.READ_ONLY)
    def ttl(self, name: Name, key: Key, expected: Value | None = None) -> tuple[bool, int | None]:
        """Reply whether the key exists (with the `expected` value, if given), and its remaining ttl in ms or None."""
        record = self._record(name, key)
        expiry = self._current_expiry(name, key)
        if record is None:
            return False, None
        if expected is not None and record[VALUE_AT:] != expected:
            return False, None
        if expiry is None or expiry.deadline_ms == _NO_DEADLINE:
            return True, None
        return True, max(0, expiry.deadline_ms - self.context.present_ms())

    @query(4, KeyRole.READ_ONLY)
    def size(self, name: Name) -> tuple[int]:
        """Reply with the number of keys in the map."""
        return (len(self.maps.get(name, ())),)

    @query(6, KeyRole.READ_ONLY)
    def listing(self, after: Name | None = None, limit: Uint = 1000) -> tuple[list[MapRow], bool]:
        """List the maps whose names sort after `after`. Reply with up to `limit` rows, and whether more follow."""
        limit = max(1, min(limit, self.context.scan_items_max))
        names = sorted([name for name in self.maps if after is None or name > after])
        rows = []
        for name in names[:limit]:
            table = self.maps[name]
            rows.append(MapRow(name, len(table), table.size_bytes, self.revisions[name]))
        return rows, len(names) > limit

    def peek(self, name: bytes, key: bytes) -> bytes | None:
        """
        Return a key's record, or None if it is absent. The value starts at `VALUE_AT`. Any thread may call this.

        This lets application threads read the local copy of a map directly. The node's thread clears
        `context.is_readable` while it changes a client's copy, so the result is valid only if that flag is true
        afterwards. Otherwise, the caller must send a regular query.
        """
        table = self.maps.get(name)
        return None if table is None else table.get(key)

    def _record(self, name: bytes, key: bytes) -> bytes | None:
        table = self.maps.get(name)
        return None if table is None else table.get(key)

    def _value(self, name: bytes, key: bytes) -> bytes | None:
        record = self._record(name, key)
        return None if record is None else record[VALUE_AT:]

    # --- queries that use cursors -------------------------------------------------------------------------

    @query(5, KeyRole.READ_ONLY)
    def scan(
        self,
        name: Name,
        start: Bound = b"",
        stop: Bound | None = None,
        limit: Uint | None = None,
        limit_bytes: Uint = 256 * 1024,
        revision: Uint | None = None,
        is_keys_only: bool = False,
        has_revisions: bool = False,
    ) -> ScanPage:
        """
        Read one page of the items with start <= key < stop, in key order.

        The first request gives either no revision or a past one. Later requests give the revision from the first reply,
        and start after the last key received. To read a past revision, a cursor rewinds a copy of the map by undoing
        the changes in its history. That can take several requests, each of which gets an empty page that says that more
        follow.

        Args:
            limit: The number of items that the caller still wants. A page with this many is reported as the last one.
            limit_bytes: The maximum size of the page. The first item is returned even if it is larger.
            has_revisions: If true, return whole records instead of values.

        Raises:
            UsageError: `revision` is in the future.
            RevisionCompacted: `revision` precedes the map's history, or was lost by restoring a backup.
        """
        latest = self.revisions.get(name, 0)
        wanted = latest if revision is None else revision
        source = self._cursors.as_of(name, wanted, latest)
        if source is None:  # the map is still being rewound
            return ScanPage(wanted, has_more=True, flat=[])
        limit_bytes = min(limit_bytes, PAGE_BYTES_MAX)
        page: list[bytes] = []
        size = 0
        for count, (key, record) in enumerate(source.items(start, stop)):
            if count == limit:
                break
            size += len(key)
            if not is_keys_only:
                size += len(record) - VALUE_AT
            is_page_full = count == self.context.scan_items_max or (size > limit_bytes and count > 0)
            if is_page_full:
                self._cursors.keep(name, wanted)
                return ScanPage(wanted, has_more=True, flat=page)
            page.append(key)
            if not is_keys_only:
                page.append(record if has_revisions else record[VALUE_AT:])
        return ScanPage(wanted, has_more=False, flat=page)

    @query(9, KeyRole.READ_ONLY)
    def past_size(self, name: Name, revision: Uint) -> tuple[int | None]:
        """
        Reply with the number of keys at `revision`. The errors are the same as for `scan`.

        The reply is None if the map is still being rewound, and the caller must then ask again.
        """
        source = self._cursors.as_of(name, revision, self.revisions.get(name, 0))
        key_count = None if source is None else len(source)
        return (key_count,)

    def close_cursors(self, unused_since_ms: int | None = None) -> None:
        self._cursors.close(unused_since_ms)

    # --- queries about the history ------------------------------------------------------------------------

    @query(7, KeyRole.READ_ONLY)
    def changes(
        self,
        names: Names,
        since: Uint,
        start: Bound = b"",
        stop: Bound | None = None,
        skip: Uint = 0,
        until: Uint | None = None,
        limit_bytes: Uint = 256 * 1024,
    ) -> tuple[int, list[PlainChangeRow]]:
        """
        Read one page of the changes to the named maps after revision `since`, in log order, for start <= key < stop.

        Reply with the revision up to which the result is complete, and the changes (see `ChangeRow`).

        A page may end in the middle of a log entry's changes. The revision in the reply then precedes that entry, and
        the caller uses `skip` to get the rest (see `change_pages`). If this member has not applied `since` yet,
        the page is simply empty.

        Args:
            skip: The number of leading changes to omit, because earlier pages have already delivered them.
            until: If given, omit later revisions and do not wait for changes.
            limit_bytes: The maximum size of the page. The first change is returned even if it is larger.

        Raises:
            RevisionCompacted: Changes after `since` have been dropped from the maps in the error's `names`, and its
                `oldest` is the first revision that can be requested. Also raised if `since` was lost by restoring a
                backup.
        """
        limit_bytes = min(limit_bytes, PAGE_BYTES_MAX)
        up_to = self.context.index if until is None else min(until, self.context.index)
        matches = self._watches.find(names, since, start, stop)
        rows: list[PlainChangeRow] = []
        size = 0
        for name, change in islice(matches, min(skip, INT_RANGE[-1]), None):  # `islice` rejects a larger start
            revision, date_ms, key, new, old, _previous, _elapsed_ms = change
            if revision > up_to or (rows and size >= limit_bytes):
                return min(up_to, revision - 1), rows  # this change is omitted, so its revision is incomplete
            rows.append((name, revision, date_ms, key, new, old))
            size += _CHANGE_BYTES + len(name) + len(key) + len(new or b"") + len(old or b"")
        return up_to, rows

    @changes.waits_while
    def _must_wait_for_changes(
        self, names: bytes, since: int, start: bytes, stop: bytes | None, skip: int, until: int | None, _limit: int
    ) -> bool:
        """Return True if a `changes` query has nothing to report yet."""
        if until is not None:
            return False
        try:
            return next(self._watches.find(names, since, start, stop), None) is None
        except RevisionCompacted:
            return False  # stop waiting, so that `changes` reports the error

    @changes.waits_for
    def _changes_topics(self, names: bytes, since: int, start: bytes, stop: bytes | None, *_: object) -> Topics:
        """Return the topics whose announcement wakes a waiting `changes` query."""
        return self._watches.topics(names, start, stop)

    def _was_unchanged_before_history(self, name: bytes, key: bytes, since: int) -> bool:
        """Return True if `key` is known to be unchanged from revision `since` to the start of the retained history."""
        history = self.histories.readable(name)
        if history is None:
            return False
        # Look at the key as it was at the start of the history. If it was absent then, it may have been deleted after
        # `since`, and nothing shows whether it was.
        _revision, _date_ms, record = next(history.versions(key, self._record(name, key), history.oldest))
        return record is not None and _header_of(record)[_MOD_REVISION] <= since

    @query(8, KeyRole.READ_ONLY)
    def versions(
        self, name: Name, key: Key, at: Uint | None = None, limit: Uint = 1000
    ) -> tuple[list[VersionRow], bool]:
        """
        List the values that a key has had, newest first. Reply with up to `limit` rows, and whether more follow.

        Args:
            at: If given, omit newer revisions, so that the first row is the key's value at this revision.

        Raises:
            UsageError: The revision `at` is in the future.
            RevisionCompacted: The revision `at` was lost by restoring a backup, or precedes the history, which begins
                at the error's `oldest`.
        """
        if at is not None:
            self.histories.check_revision(name, at)
        history = self.histories.readable(name)
        rows: list[VersionRow] = []
        if history is None:
            return rows, False
        limit = max(1, min(limit, self.context.scan_items_max))
        size = 0
        for revision, date_ms, record in history.versions(key, self._record(name, key), at):
            if revision is None:  # the state of the key before the history begins
                if record is None:
                    break
                revision = _header_of(record)[_MOD_REVISION]
            if len(rows) >= limit or size > PAGE_BYTES_MAX:
                return rows, True
            value = None if record is None else record[VALUE_AT:]
            rows.append(VersionRow(revision, date_ms, value))
            size += _CHANGE_BYTES + len(record or b"")
        return rows, False

    # --- snapshots, statistics and invariants -------------------------------------------------------------

    # `forgotten` and `gaps` belong to `MapHistories`. A snapshot reads and sets the attributes in `FIELDS` on this
    # class, so these properties forward them.

    @property
    def forgotten(self) -> int:
        return self.histories.forgotten

    @forgotten.setter
    def forgotten(self, revision: int) -> None:
        self.histories.forgotten = revision
        # While a member runs, its queries may still read some forgotten histories. A snapshot does not contain them.
        self.histories.unreadable = revision

    @property
    def gaps(self) -> Gaps:
        """The ranges of revisions that were lost by restoring a backup."""
        return self.histories.gaps

    @gaps.setter
    def gaps(self, gaps: Gaps) -> None:
        self.histories.gaps = gaps

    def tables(self) -> Mapping[Any, Table[Any] | Ledger | History]:
        """
        Return the tables for a snapshot. The type of a table's name tells `load` what it contains.

        A map has its own name, which is bytes. Its history has the tuple `(name,)`, and the expiry index is "endings".
        """
        histories = {(name,): history for name, history in sorted(self.histories.by_name.items())}
        return {**dict(sorted(self.maps.items())), **histories, "endings": self.expiries.table}

    def load(self, table: Any, key: bytes, record: bytes) -> None:
        if table == "endings":
            self.expiries.load(key, record)
            return
        if type(table) is list:  # a history, whose tuple has been decoded as a list
            (name,) = table
            self.histories.load(name, key, record, self._record(name, key))
            return
        _header_of(record)  # raises if it is too short
        if table not in self.maps:
            self.maps[table] = BytesTable(self.context)
        self.maps[table].put(key, record)

    def usage(self) -> dict[str, int]:
        reserved = [name for name in RESERVED_MAPS if name in self.maps]
        return {"maps_max": len(self.maps) - len(reserved)}

    def counters(self) -> dict[str, int]:
        return {
            "maps": len(self.maps),
            "keys": sum(map(len, self.maps.values())),
            "keys_ending": len(self.expiries),
            "cursors": len(self._cursors),
            "history_changes": sum([history.count for history in self.histories.by_name.values()]),
            "history_bytes": self.histories.size_bytes,
            "history_bytes_max": self.context.limits.history_size_bytes_max,
        }

    def check_invariants(self) -> None:
        invariant(all(map(len, self.maps.values())), "an empty map")
        invariant(self.maps.keys() == self.revisions.keys(), "a map without a revision, or the other way round")
        invariant(self.maps.keys() <= self.histories.by_name.keys(), "a map without a history")
        for name, history in (self.histories.overflow.by_name | self.histories.by_name).items():
            records = dict(self.maps[name].items()) if name in self.maps else {}
            history.check_invariants(records)
        self.expiries.check_invariants()
        self.histories.check_invariants()


def _key_exists_error(record: bytes) -> KeyExists:
    revision = _header_of(record)[_MOD_REVISION]
    return KeyExists(f"the key has been there since revision {revision}", revision=revision)
