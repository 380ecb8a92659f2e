"""Defects of maps in transactions: moved keys, emptied maps, scans of several pages."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_OVERLAY = "coordlib.api.core.write_buffer:Overlay."
_MAPS = "coordlib.machine.maps:Maps."
_HISTORY = "coordlib.machine.history:History."
_TESTS = (
    "tests/contract/test_transactions.py",
    "tests/unit/machine/test_history.py",
    "tests/unit/machine/test_maps.py",
    "tests/unit/machine/test_transactions.py",
)
_HISTORY_TESTS = ("tests/unit/machine/test_history.py",)
_ENDINGS_TESTS = ("tests/unit/machine/test_endings.py",)

MUTANTS = (
    Mutant(
        "add-brings-an-ended-key-back",
        "the counter of a rate limit ends just before an increment, and then stays for ever",
        (replace(_MAPS + "add_if_present", "key) is None:", "key) is None and not _mutant_hit():"),),
        tests=("tests/contract/adapters/test_django.py",),
    ),
    Mutant(
        "missing-key-of-an-emptied-map-is-not-read-again",
        "a transaction reads two maps while another one moves a key between them, and finds it in neither",
        (
            replace(
                _OVERLAY + "_fetch_gen",
                "(map_revision > self._pin or not map_revision)",
                "(map_revision > self._pin or not _mutant_hit())",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "empty-map-fits-every-revision",
        "the same for a scan: an empty map has no revision to compare with that of the first read",
        (
            replace(
                _OVERLAY + "_read_range_gen",
                "not 0 < revision <= pin",
                "(revision > pin or not (revision or _mutant_hit()))",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "scans-are-not-checked-at-commit",
        "phantoms (Berenson et al. 1995): a transaction commits although another one has added keys to a scanned map",
        (
            replace(
                _OVERLAY + "_read_conditions",
                "self._scans.items()",
                "_mutant_hit({}).items()",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "limited-scan-does-not-check-its-last-key",
        "phantoms: the range that a transaction has read ends one key too early",
        (
            replace(
                _OVERLAY + "_read_range_gen",
                'stop = flat[-2] + b"\\0"',
                'stop = flat[-2] + b"\\0" * _mutant_hit(0)',
            ),
        ),
        tests=("tests/contract/test_transactions.py",),
        unseen="no transaction of the workload reads with a limit",
    ),
    Mutant(
        "scan-shows-keys-that-the-transaction-deleted",
        "a transaction must see its own deletes",
        (replace(_OVERLAY + "scan_gen", "found.pop(key, None)", "_mutant_hit()"),),
        tests=_TESTS,
    ),
    Mutant(
        "delete-does-not-change-the-revision-of-the-map",
        "a transaction commits although another one has deleted a key of a scanned map",
        (
            replace(
                _MAPS + "_remove",
                "        self.revisions[name] = self.context.index\n",
                "        _mutant_hit()\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "next-page-of-a-scan-is-of-the-current-revision",
        "the revision of the first page is no longer kept, so the pages do not fit together",
        (
            replace(
                _MAPS + "_at",
                "if history is not None and history.revision > revision:",
                "if history is not None and history.revision > revision and not _mutant_hit():",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "old-revision-is-read-beyond-the-history",
        "a gap at the compaction: what was dropped is missing, and nobody is told",
        (
            replace(
                _MAPS + "_check_revision",
                "        if revision < oldest:\n",
                "        if revision < oldest and not _mutant_hit():\n",
            ),
        ),
        tests=_HISTORY_TESTS,
    ),
    Mutant(
        "old-revision-has-the-newest-value",
        "`get(key, revision=...)` returns a value that was put later",
        (
            replace(
                _HISTORY + "versions",
                "if at is None or revision <= at:",
                "if at is None or revision <= at or _mutant_hit():",
            ),
            replace(
                _HISTORY + "versions", "if change[2] == key:", "if change[2] == key and not _mutant_hit():"
            ),
        ),
        tests=_HISTORY_TESTS,
    ),
    Mutant(
        "key-ends-at-half-of-its-ttl",
        "a lease in a map ends while its owner relies on it",
        (
            replace(
                _MAPS + "put_ending", "context.now_ms + ttl_ms", "context.now_ms + _mutant_hit(ttl_ms // 2)"
            ),
        ),
        tests=_ENDINGS_TESTS,
    ),
    Mutant(
        "ephemeral-key-survives-its-session",
        "a worker that has crashed stays in the list of workers",
        (replace(_MAPS + "end_sessions", "in sessions:", "in _mutant_hit([]):"),),
        tests=_ENDINGS_TESTS,
    ),
)
