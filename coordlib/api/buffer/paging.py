"""Reading a range of a map's keys in pages, which all show the same revision."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coordlib.api.encoding.codec import Span
from coordlib.errors import RevisionCompacted
from coordlib.machine.map_replies import ScanPage
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen

__all__ = ["scan_gen"]

SCAN_ATTEMPTS_MAX: Final = 5  # a scan starts again if its revision is compacted between two pages


def scan_gen(
    ask: Callable[[bytes], OpGen[list[Any]]],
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
    request timeout applies to each page. `ask` sends a query and returns its reply.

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
