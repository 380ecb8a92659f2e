"""
Tracking of the revisions and positions that were lost by restoring a backup.

There is no way to tell how far the original cluster advanced after the backup was taken. A restore therefore skips
every number that the cluster could have issued, and records the range as a *gap*. A caller that presents a number
inside a gap has seen writes that no longer exist.

A gap is `[kept, resumed]`, where `kept` is the last number in the backup and `resumed` is the number just before the
first new one. The state is the same at `kept` and at `resumed`, and the numbers between them are lost. Gaps are kept in
ascending order.
"""

from typing import TypeAlias

from coordlib.errors import RevisionCompacted

__all__ = ["Gaps", "check_not_lost", "with_gaps", "without_gaps"]

Gaps: TypeAlias = list[list[int]]


def check_not_lost(gaps: Gaps, what: str, number: int) -> None:
    """
    Check that a revision or position supplied by an application was not lost when a backup was restored.

    Args:
        what: Either "revision" or "position", for use in the error message.

    Raises:
        RevisionCompacted: The number lies in a gap. The error's `kept` is the last number before the gap, and its
            `oldest` is the first number after it.
    """
    for kept, resumed in gaps:
        if kept < number < resumed:
            raise RevisionCompacted(
                f"{what} {number} is lost: the cluster was restored to {what} {kept}, and continued from "
                f"{resumed + 1}. Any state that you derived from it may include writes that no longer "
                "exist, so rebuild that state",
                revision=number,
                oldest=resumed + 1,
                kept=kept,
            )


def without_gaps(gaps: Gaps, number: int) -> int:
    """Convert a revision or position to consecutive numbering, by subtracting the numbers that restores skipped."""
    skipped = 0
    for kept, resumed in gaps:
        skipped += max(0, min(number, resumed) - kept)
    return number - skipped


def with_gaps(gaps: Gaps, count: int) -> int:
    """
    Convert a consecutive number back to a revision or position.

    The result is the lowest number for which `without_gaps` returns `count`.
    """
    number = count
    for kept, resumed in gaps:
        if number > kept:
            number += resumed - kept
    return number
