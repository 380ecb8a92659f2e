"""Defects of event streams: lost and missing events, gaps, versions that nobody checks."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_STREAMS = "coordlib.machine.streams:Streams."
_FILES = "coordlib.storage.events:EventFiles."
_WORKER = "coordlib.api.consumers.consumer_groups:Worker."
_CONSUMERS = ("tests/contract/test_consumers.py",)
_ON_DISK = ("tests/unit/storage/test_events.py", "tests/unit/storage/test_contract.py")

MUTANTS = (
    Mutant(
        "snapshot-does-not-wait-for-its-events",
        "the log is compacted before the events are durable, and a power cut loses them",
        (
            replace(
                "coordlib.storage.segments:SegmentStorage._install_snapshot",
                "self._events[group].sync()",
                "_mutant_hit()",
            ),
        ),
        tests=_ON_DISK,
    ),
    Mutant(
        "received-snapshot-is-installed-without-its-events",
        "a follower that was away counts for the quorum, but has a hole in its history",
        (
            replace(
                "coordlib.node.log.transfer:SnapshotReceiver._progress",
                "if self._first_lacking:",
                "if self._first_lacking and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/node/test_events.py",),
    ),
    Mutant(
        "old-events-are-dropped-before-a-snapshot-says-so",
        "after a restart the state still has events whose files were removed",
        (
            replace(
                "coordlib.node.member.group:Group.tick",
                "if log.snapshot_index == index:",
                "if log.snapshot_index == index or _mutant_hit():",
            ),
        ),
        tests=("tests/unit/node/test_events.py",),
    ),
    Mutant(
        "expected-version-is-not-checked",
        "exarchos #943, eventually-rs #153: two writers append after the same version",
        (
            replace(
                _STREAMS + "append",
                "_check_version(version, expected)",
                "_mutant_hit()",
            ),
        ),
        tests=("tests/unit/machine/test_streams.py",),
    ),
    Mutant(
        "subscription-skips-an-event",
        "protean #1088, Eventuous #222: a subscriber goes on after a position that it has not seen",
        (
            replace(
                _STREAMS + "feed",
                "after = position + len(events) - 1",
                "after = position + len(events) - 1 + _mutant_hit(len(events) % 3 == 2)",
            ),
        ),
        tests=("tests/unit/machine/test_streams.py",),
    ),
    Mutant(
        "repeated-append-adds-the-events-again",
        "a retry after an unknown outcome duplicates events",
        (
            replace(
                _STREAMS + "append",
                "if last_id == events[-1][0] and",
                "if last_id == events[-1][0] and not _mutant_hit() and",
            ),
        ),
        tests=("tests/unit/machine/test_streams.py",),
        unseen="the workload repeats appends only with an expected version, which refuses the second one",
    ),
    Mutant(
        "events-have-no-checksum",
        "a disk returns other bytes than were written, and readers get them",
        (
            replace(
                _FILES + "read",
                "if data[begin : begin + 4] != _CHECKSUM.pack(checksum):",
                "if data[begin : begin + 4] != _CHECKSUM.pack(checksum) and not _mutant_hit():",
            ),
        ),
        tests=_ON_DISK,
        unseen="few events are read after their file was damaged",
    ),
    Mutant(
        "versions-have-a-gap",
        "the end of a stream is ahead of its last event",
        (
            replace(
                _STREAMS + "change",
                "_END.pack(version, id)",
                "_END.pack(version + _mutant_hit(version == 7), id)",
            ),
        ),
        tests=("tests/unit/machine/test_streams.py",),
    ),
    Mutant(
        "positions-have-a-gap",
        "as with a sequence of a database, a refused append uses up a position",
        (
            replace(
                _STREAMS + "append",
                "_check_version(version, expected)",
                "self.next += _mutant_hit(not _fits(version, expected))\n        _check_version(version, expected)",
            ),
        ),
        tests=("tests/unit/machine/test_streams.py",),
    ),
    Mutant(
        "late-worker-acknowledges",
        "a worker that has lost its share writes over the claim of the next one",
        (
            replace(
                _WORKER + "_write_gen",
                "write_gen(changes, conditions)",
                "write_gen(changes, _mutant_hit(()))",
            ),
        ),
        tests=_CONSUMERS,
    ),
    Mutant(
        "partition-is-taken-from-its-worker",
        "two workers handle the events of one stream at the same time",
        (replace(_WORKER + "_share_gen", "owner not in roster", "_mutant_hit()"),),
        tests=_CONSUMERS,
    ),
    Mutant(
        "failed-event-is-acknowledged",
        "the position of a later event covers one that waits for its next attempt",
        (replace(_WORKER + "_work_gen", "ready.remove(partition)", "_mutant_hit()"),),
        tests=_CONSUMERS,
    ),
    Mutant(
        "unhandled-events-are-acknowledged",
        "a round ends in the middle of a page, and acknowledges all of it",
        (
            replace(
                _WORKER + "_work_gen",
                "position, end_ms = just_before(event.position), 0",
                "end_ms = _mutant_hit(0)",
            ),
        ),
        tests=_CONSUMERS,
    ),
    Mutant(
        "new-worker-forgets-the-position",
        "the position of a partition goes back when it moves",
        (
            replace(
                _WORKER + "_share_gen",
                "latest(self._done[partition], position)",
                "_mutant_hit(self._done[partition])",
            ),
        ),
        tests=_CONSUMERS,
    ),
)
