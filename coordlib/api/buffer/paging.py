"""Reading a range or a list of a map's keys in pages, which all show the same revision."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Final

from coordlib.api.encoding.codec import Span
from coordlib.errors import RevisionCompacted
from coordlib.machine.change_pages import split_page
from coordlib.machine.limits import Limits
from coordlib.machine.map_replies import ChangeRow, ScanPage
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.operations.request import OpGen

__all__ = ["first_batch", "get_many_gen", "scan_gen"]

SCAN_ATTEMPTS_MAX: Final = 5  # a scan starts again if its revision is compacted between two pages
BATCH_KEYS_MAX: Final = Limits().update_pairs_max
BATCH_SIZE_BYTES_MAX: Final = 1024 * 1024

type Ask = Callable[[bytes], OpGen[list[Any]]]
"""A function that sends a query and returns its reply."""


def first_batch(keys: Iterable[bytes]) -> list[bytes]:
    """Return as many of the first `keys` as fit into one query."""
    batch = list(islice(keys, BATCH_KEYS_MAX))
    while sum(map(len, batch)) > BATCH_SIZE_BYTES_MAX:
        del batch[len(batch) // 2 :]
    return batch


def get_many_gen(ask: Ask, name: bytes, keys: Sequence[bytes]) -> OpGen[list[bytes | None]]:
    """
    Return the values that `keys` have at a single revision, with None for each missing key.

    If the map changes between the pages, its history brings the earlier pages up to the revision of the last one. A map
    without enough history is scanned instead.
    """
    values: list[bytes | None] = []
    revisions: list[int] = []  # the map's revision at each page
    count_max = BATCH_KEYS_MAX
    while len(values) < len(keys):
        batch = first_batch(keys[len(values) : len(values) + count_max])
        rows, revision = yield from ask(Maps.get_many_versioned.encode(name, batch))
        if not revision:  # the map is empty
            return [None] * len(keys)
        values += [value for value, _mod_revision in rows]
        revisions.append(revision)
        count_max = 2 * len(rows)  # large values fill a reply early, and the keys beyond those were sent in vain
    if len(set(revisions)) <= 1:
        return values
    span = (min(keys), max(keys) + b"\0")
    try:
        changed = yield from _changed_values_gen(ask, name, span, since=revisions[0], until=revisions[-1])
    except RevisionCompacted:
        _revision, entries = yield from scan_gen(ask, name, span, None, keys_only=False)
        return list(map(dict(zip(entries[::2], entries[1::2], strict=True)).get, keys))
    return list(map(changed.get, keys, values, strict=True))


def _changed_values_gen(ask: Ask, name: bytes, span: Span, since: int, until: int) -> OpGen[dict[bytes, bytes | None]]:
    """Return the value at the revision `until` of each key in `span` that has changed after `since`."""
    values = {}
    received: list[Any] = []  # the changes after `since`, if a page has ended in the middle of a log entry
    while since < until:
        up_to, rows = yield from ask(Maps.changes.encode(name, since, *span, len(received), until))
        for change in map(ChangeRow._make, rows):
            values[change.key] = None if change.new_record is None else change.new_record[VALUE_AT:]
        received += rows
        _complete, received = split_page(received, up_to)
        since = up_to
    return values


def scan_gen(
    ask: Ask,
    name: bytes,
    span: Span,
    limit: int | None,
    *,
    keys_only: bool,
    revision: int | None = None,
) -> OpGen[tuple[int, list[bytes]]]:
    """
    Read up to `limit` keys of a range at a single revision, and return that revision and the keys.

    Unless `keys_only` is true, the list alternates between keys and values. A large range is fetched in pages, and the
    request timeout applies to each page.

    Args:
        revision: The past revision to read, or None to read the current one.
    """
    entries_per_key = 1 if keys_only else 2
    for attempt in range(SCAN_ATTEMPTS_MAX):
        entries: list[bytes] = []
        start, stop = span
        scan_revision = revision  # if it is None, the first page determines it
        try:
            while True:
                keys_left = None if limit is None else limit - len(entries) // entries_per_key
                body = Maps.scan.encode(name, start, stop, keys_left, revision=scan_revision, is_keys_only=keys_only)
                fields = yield from ask(body)
                page = ScanPage(*fields)
                scan_revision = page.revision
                entries += page.flat
                if not page.has_more:
                    return page.revision, entries
                if page.flat:
                    last_key = page.flat[-entries_per_key]
                    start = last_key + b"\0"  # the first possible key after it
        except RevisionCompacted:
            # The map has changed so much since the first page that its history no longer includes that revision.
            if revision is not None or attempt == SCAN_ATTEMPTS_MAX - 1:
                raise
    raise AssertionError("unreachable")
