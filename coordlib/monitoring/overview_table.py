"""A table of the `overview`, and how the tables of several shards are merged into one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Final, TypeVar

__all__ = ["RECENT_MAX", "ROWS_MAX", "OverviewTable", "format_count", "merge_shard_tables"]

T = TypeVar("T")

ROWS_MAX: Final = 50  # per table
RECENT_MAX: Final = 20  # the number of recent events, and of recent log messages


@dataclass(frozen=True, slots=True)
class OverviewTable:
    """
    A table for the status page and `coordlib status --watch`.

    Attributes:
        columns: The column titles. A column whose title begins with ">" is right-aligned.
        rows: The cells as strings, even for numbers, because JavaScript would round a fencing token.
        empty: The text to show if there are no rows. Without it, an empty table is omitted.
        has_more: True if the rows were truncated.
        is_problem: True if the first rows, or all of them, need an operator's attention.
        ranks: A sort key for each row, by which the rows of several shards are merged. Without it, they are sorted by
            the first column if that is "Name", and otherwise interleaved.
    """

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    empty: str = ""
    has_more: bool = False
    is_problem: bool = False
    ranks: Sequence[tuple[float, ...]] = ()


def format_count(count: int, *, may_be_higher: bool) -> str:
    return f"{count:,}+" if may_be_higher else f"{count:,}"


def merge_shard_tables(tables_by_shard: Mapping[int, Sequence[OverviewTable]]) -> Iterator[OverviewTable]:
    """Merge the corresponding tables of all shards, adding a column with the shard number."""
    for tables in zip(*tables_by_shard.values(), strict=True):  # one table of the same kind from each shard
        first = tables[0]
        rows_by_shard = []
        for shard, table in zip(tables_by_shard, tables, strict=True):
            rows_by_shard.append([(*row, str(shard)) for row in table.rows])

        # Unless the rows are sorted below, interleaving them keeps each shard's newest events near the top.
        rows = _interleave(rows_by_shard)
        ranks = _interleave(table.ranks for table in tables)
        if ranks:
            rows = [row for _rank, row in sorted(zip(ranks, rows, strict=True))]
        elif first.columns[0] == "Name":
            rows.sort()
        has_more = len(rows) > ROWS_MAX or any(table.has_more for table in tables)
        yield replace(first, columns=(*first.columns, ">Shard"), rows=rows[:ROWS_MAX], has_more=has_more)


def _interleave(sequences: Iterable[Sequence[T]]) -> list[T]:
    """Return the first item of each sequence, then the second item of each, and so on."""
    items: list[T] = []
    for layer in zip_longest(*sequences):
        items += [item for item in layer if item is not None]  # `zip_longest` pads the shorter sequences with None
    return items
